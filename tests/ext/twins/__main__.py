"""Update the stored fingerprints. Run ``python -m tests.ext.twins`` after changing a function and its compiled twin."""

import json

from tests.ext.twins.fingerprints import STORED, fingerprints

if __name__ == "__main__":
    STORED.write_text(json.dumps(fingerprints(), indent=0, sort_keys=True) + "\n")

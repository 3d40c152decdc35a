"""``python -m tests.twins`` stores the fingerprints. Run it after you have changed a function and its twin."""

import json

from tests.twins.fingerprints import STORED, fingerprints

if __name__ == "__main__":
    STORED.write_text(json.dumps(fingerprints(), indent=0, sort_keys=True) + "\n")

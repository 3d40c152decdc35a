"""``python -m cluster`` in a checkout. This is the only import from the raft backend up to the command line."""

import sys

from tenure.cli.entry import main

if __name__ == "__main__":
    sys.exit(main())

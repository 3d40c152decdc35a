"""Entry point for ``python -m cluster`` in a checkout. No other module of the Raft backend imports the CLI."""

import sys

from tenure.cli.entry import main

if __name__ == "__main__":
    sys.exit(main())

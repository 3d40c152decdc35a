"""``python -m cluster``: the command line, also where there is no checkout.

Nothing in ``tenure`` imports this module: a program may have a ``cluster`` of its own.
"""

from __future__ import annotations

import sys

from tenure.cli.entry import main

if __name__ == "__main__":
    sys.exit(main(prog="python -m cluster"))

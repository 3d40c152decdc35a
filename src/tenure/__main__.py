"""Runs the ``tenure`` command as ``python -m tenure``."""

from __future__ import annotations

import sys

from tenure.cli.entry import main

if __name__ == "__main__":
    sys.exit(main(prog="python -m tenure"))

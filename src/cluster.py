"""Makes ``python -m cluster`` an alias of the ``tenure`` command.

The ``tenure`` package never imports this module, because an application may have its own module named ``cluster``.
"""

from __future__ import annotations

import sys

from tenure.cli.entry import main

if __name__ == "__main__":
    sys.exit(main(prog="python -m cluster"))

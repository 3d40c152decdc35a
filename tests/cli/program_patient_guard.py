"""Run the guard process so that it waits for a command's children for longer than a test takes."""

from __future__ import annotations

import sys

from tenure.cli.guarded import guard

guard.LEFTOVER_WAIT_S = 600.0
sys.exit(guard.main(sys.argv[sys.argv.index(guard.__file__) + 1 :]))

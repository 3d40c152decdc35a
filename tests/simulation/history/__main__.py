"""Check a saved history: ``python -m tests.simulation.history FILE``."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.simulation.history.checker import check
from tests.simulation.history.recorder import load


def main() -> int:
    wrong = []
    for name in sys.argv[1:]:
        events = load(Path(name))
        found = check(events)
        wrong += found
        sys.stdout.write("".join(f"{name}: {text}\n" for text in found))
        sys.stdout.write(f"{name}: {len(events)} events, {len(found)} violations\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())

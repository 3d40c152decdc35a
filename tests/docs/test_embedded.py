"""Tests the static group in docs/raft-group.md."""

from __future__ import annotations

import signal
from pathlib import Path

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of

EXAMPLES = examples("docs/raft-group.md", "## A static group")


def test_every_example_is_covered() -> None:
    assert set(EXAMPLES) == {"join"}


def test_static_group_elects_a_leader_and_survives_kill(tmp_path: Path) -> None:
    with Reader(tmp_path, TENURE_SECRET_FILE="secret") as reader:
        reader.save("secret", "a secret of enough bytes")
        reader.save("app.py", EXAMPLES["join"])
        processes = [reader.start(line) for line in typed("docs/raft-group.md", "python app.py").splitlines()]
        first = the_one_of(processes, "cleaning up")
        first.end(signal.SIGKILL)
        processes.remove(first)
        the_one_of(processes, "cleaning up")

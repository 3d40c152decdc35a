"""Runs the examples in docs/setups.md."""

from __future__ import annotations

import signal
from pathlib import Path

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, wait_for_more
from tests.support import eventually

EXAMPLES = examples("docs/setups.md")


def test_every_example_is_covered() -> None:
    assert set(EXAMPLES) == {"join", "connect"}


def test_embedded_group_elects_leaders_and_survives_kill(tmp_path: Path) -> None:
    with Reader(tmp_path, RAFT_SECRET="a secret of enough bytes") as reader:
        reader.save("app.py", EXAMPLES["join"])
        processes = [reader.start(line) for line in typed("docs/setups.md", "python app.py").splitlines()]
        eventually(
            lambda: all(
                any(line in process.printed() for process in processes) for line in ("cleanup: slot 0", "resize: slot")
            ),
            60,
            "the elector and the leader group run",
        )
        wait_for_more(processes[0], "report: slot 0")
        processes[0].end(signal.SIGKILL)
        wait_for_more(processes[1], "report: slot 0")


def test_program_starts_without_reachable_nodes(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        reader.save("app.py", EXAMPLES["connect"])
        assert "no node is reachable" in reader.run("python app.py")

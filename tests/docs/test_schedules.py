"""Runs the example in docs/jobs/schedules.md."""

from __future__ import annotations

from pathlib import Path

from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, the_one_of


def test_worker_runs_until_sigterm(tmp_path: Path) -> None:
    (worker,) = examples("docs/jobs/schedules.md").values()
    with Reader(tmp_path, TENURE_CONNECT="local") as reader:
        reader.save("shop.py", "send_webhooks = write_report = lambda **period: print(*period, flush=True)")
        reader.save("worker.py", worker.replace("seconds=60", "seconds=0.1"))
        terminal = the_one_of([reader.start("exec python worker.py")], "since until")
        terminal.end()
        assert terminal.process.returncode == 0

"""Runs the example in docs/jobs/schedules.md."""

from __future__ import annotations

from pathlib import Path

import pytest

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


FAILING_ONCE = """
failed = []
write_report = print


def send_webhooks(since, until):
    if not failed:
        failed.append(since)
        raise OSError("the receiver is down")
    if since in failed:
        print("the failed period was sent", flush=True)
"""


@pytest.mark.shows("V26")
def test_failed_period_is_sent_again(tmp_path: Path) -> None:
    (worker,) = examples("docs/jobs/schedules.md").values()
    with Reader(tmp_path, TENURE_CONNECT="local") as reader:
        reader.save("shop.py", FAILING_ONCE)
        reader.save("worker.py", worker.replace("seconds=60", "seconds=1"))
        the_one_of([reader.start("exec python worker.py")], "the failed period was sent").end()

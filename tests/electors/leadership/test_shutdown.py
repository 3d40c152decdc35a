"""SIGTERM ends a real process whose blocking call has timed out and never returns."""

from __future__ import annotations

import signal
import threading
from pathlib import Path

import pytest

import tenure
from tests.docs.support_terminals import Reader
from tests.support import eventually

PROGRAM = """
import asyncio, logging, threading
import tenure

logging.basicConfig(level="INFO")
coordinator = tenure.connect()

def hang(*_):
    threading.Event().wait()

{}
"""
FORMS = {
    "repeated": 'tenure.serve(coordinator, tenure.leader(coordinator, "a", pause=1, timeout=1)(hang))',
    "endless": 'tenure.serve(coordinator, tenure.leader(coordinator, "a", timeout=1)(hang))',
    "supervisor": 'tenure.serve(coordinator, tenure.Supervisor(coordinator, lambda: ["a"], hang, timeout=1))',
    "job": """
job = tenure.job(coordinator, "a", timeout=1)(lambda run: hang())
job.submit("1")
tenure.serve(coordinator, job)
""",
}


@pytest.mark.shows("S7")
@pytest.mark.parametrize(
    "form", [each if each == "repeated" else pytest.param(each, marks=pytest.mark.campaign) for each in FORMS]
)
def test_process_exits_at_sigterm(tmp_path: Path, form: str) -> None:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db") as reader:
        reader.save("program.py", PROGRAM.format(FORMS[form]))
        program = reader.start("exec python program.py")
        eventually(lambda: ("job.abandoned" if form == "job" else "lease.lost") in program.printed(), 60)
        program.process.send_signal(signal.SIGTERM)
        assert program.process.wait(15) == 0, program.printed()


def test_lease_of_an_abandoned_call_is_left_to_expire(tenure_local: tenure.Coordinator) -> None:
    """The call may wake up, and rely on the time that its lease had left."""
    has_begun, may_return = threading.Event(), threading.Event()

    @tenure.leader(tenure_local, "consumer", pause=1, timeout=0.5, lease_time=600)
    def consume() -> None:
        has_begun.set()
        may_return.wait(120)

    with consume:
        assert has_begun.wait(30)
    try:
        assert tenure_local.state("consumer").status == "held"
    finally:
        may_return.set()

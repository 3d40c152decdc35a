"""Check that ``manage.py tenure work`` exits even if calls that timed out are still running."""

from __future__ import annotations

from pathlib import Path

import pytest

import tenure
from tests.integrations.support import Servers
from tests.integrations.support_django import project
from tests.support import eventually

__all__ = ["project"]

HANGING_JOB = """
import asyncio, threading
from asgiref.sync import sync_to_async
from tenure.integrations.django import job

def hang():
    print("the call hangs", flush=True)
    threading.Event().wait()

@job("hang", timeout=2)
async def hanging(run):
    await CALL
"""


@pytest.mark.parametrize("call", ["asyncio.to_thread(hang)", "sync_to_async(hang)()"])
def test_worker_exits_on_term_although_a_timed_out_call_still_blocks_a_thread(project: Path, call: str) -> None:
    url = f"sqlite:///{project}/tenure.db"
    files = {"shop/jobs.py": HANGING_JOB.replace("CALL", call)}
    with (
        tenure.connect(url) as coordinator,
        Servers(project, files, DJANGO_SETTINGS_MODULE="settings", TENURE_CONNECT=url) as servers,
    ):
        servers.start("python manage.py tenure work")
        eventually(lambda: "hang" in coordinator.jobs.names(), 60, "the job is registered")
        coordinator.jobs.submit("hang", "a")
        servers.wait_for("the call hangs")
        eventually(lambda: "TimeoutError" in (coordinator.jobs.run("hang", "a").error or ""), 60, "the call times out")
        assert servers.stop() == [0]

"""The test helpers keep working while a user's test patches asyncio.

``patch("shop.asyncio.sleep")`` looks local, but replaces the function for the whole process.
"""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

pytestmark = [pytest.mark.quick, pytest.mark.shows("U17")]

IMPORTS = """
import asyncio
from contextlib import closing
from unittest.mock import patch

import tenure
from tenure.testing import FakeCoordinator, JobDriver, eventually
"""


def run_patched(name: str, test: str) -> None:
    """Run ``test`` in its own process, because a loop that never yields cannot be stopped."""
    program = f"{IMPORTS}\nwith patch('asyncio.{name}') as patched:{textwrap.indent(textwrap.dedent(test), '    ')}"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.parametrize("name", ["sleep", "Event"])
def test_fake_coordinator_advances_its_clock_and_ends_an_outage(name: str) -> None:
    test = """
    with FakeCoordinator() as coordinator:
        lease = coordinator.acquire("report", lease_time=60)
        with coordinator.outage():
            coordinator.clock.advance(61)
        assert lease.lost.is_set()
        coordinator.acquire("report").release()
    patched.assert_not_called()
    """
    run_patched(name, test)


def test_fake_coordinator_in_real_time_frees_a_lost_lease() -> None:
    test = """
    with FakeCoordinator(real_time=True) as coordinator:
        coordinator.acquire("report")
        coordinator.lose("report")
        coordinator.acquire("report").release()
    patched.assert_not_called()
    """
    run_patched("sleep", test)


def test_job_driver_runs_a_job_whose_sleep_is_patched() -> None:
    test = """
    with tenure.local() as coordinator:
        @tenure.aio.job(coordinator.aio, "mail")
        async def mail(run):
            await asyncio.sleep(3600)

        with JobDriver(mail) as driver:
            driver.submit("a", delay=60)
            driver.advance(60)
            assert driver.coordinator.jobs.run("mail", "a").state == "done"
    patched.assert_awaited_once_with(3600)
    """
    run_patched("sleep", test)


@pytest.mark.parametrize(
    "service",
    [
        'tenure.leader(coordinator, "feeds", pause=30)(lambda: calls.append(1))',
        'tenure.Supervisor(coordinator, lambda: ["acme"], calls.append, name="totals", pause=30)',
    ],
    ids=["leader", "supervisor"],
)
def test_service_runs_on_a_fake_coordinator_and_closes(service: str) -> None:
    test = f"""
    calls = []
    with FakeCoordinator() as coordinator, closing({service}) as service:
        service.start()
        eventually(lambda: coordinator.clock.advance(1) or calls, 10)
    """
    run_patched("sleep", test)

"""Tests for the asyncio coordinators in ``tenure.aio``, and for converting between blocking and asyncio
coordinators.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import tenure
import tenure.electors
import tenure.jobs
import tenure.strategic
import tenure.types
from tenure.electors.runs import tasks
from tests.support.nodes import free_ports


def test_join_connect_and_local_return_async_coordinators() -> None:
    async def lead(coordinator: tenure.types.AsyncCoordinator) -> str:
        lease = await coordinator.acquire("job")
        assert lease is not None
        await coordinator.records.put("last", b"1", lease=lease)
        assert (await coordinator.state("job")).leader is not None
        await lease.release()
        return lease.name

    async def main() -> list[str]:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        async with (
            await tenure.aio.join(address, single=True, ephemeral=True, ready_timeout=20) as node,
            await tenure.aio.connect(address) as client,
            tenure.aio.local(node_id="me") as alone,
        ):
            assert alone.node_id == "me"
            return [await lead(coordinator) for coordinator in (node, client, alone)]

    assert asyncio.run(main()) == ["job"] * 3


def test_aio_and_blocking_properties_convert_coordinator(tenure_local: tenure.Coordinator) -> None:
    awaited = tenure_local.aio
    assert isinstance(awaited, tenure.types.AsyncCoordinator)
    assert awaited.blocking is tenure_local
    assert (tenure_local.blocking, awaited.aio) == (tenure_local, awaited)


async def _done(value: str) -> str:
    return value


ELECTORS: dict[str, Callable[[Any], Any]] = {
    "blocking": lambda coordinator: tenure.LeaderElector(coordinator).run_if_leader("job", lambda: "done"),
    "group": lambda coordinator: tenure.LeaderGroupElector(
        coordinator, tenure.ElectionOptions(max_leaders=2)
    ).run_if_leader("job", lambda: "done"),
    "thread": lambda coordinator: (
        tenure.electors.ThreadLeaderElector(coordinator).run_if_leader("job", lambda: "done").result(20)
    ),
    "strategic": lambda coordinator: tenure.StrategicLeaderElector(coordinator).run_if_leader("job", lambda: "done"),
    "asyncio": lambda coordinator: asyncio.run(
        tenure.aio.LeaderElector(coordinator).run_if_leader("job", _done, "done")
    ),
    "asyncio group": lambda coordinator: asyncio.run(
        tenure.aio.LeaderGroupElector(coordinator, tenure.ElectionOptions(max_leaders=2)).run_if_leader(
            "job", _done, "done"
        )
    ),
    "asyncio strategic": lambda coordinator: asyncio.run(
        tenure.aio.StrategicLeaderElector(coordinator).run_if_leader("job", _done, "done")
    ),
}


@pytest.mark.parametrize("run", ELECTORS.values(), ids=ELECTORS)
def test_electors_accept_blocking_and_async_coordinators(
    run: Callable[[Any], Any], tenure_local: tenure.Coordinator
) -> None:
    assert run(tenure_local) == "done"
    assert run(tenure_local.aio) == "done"


def test_latches_and_schedules_accept_blocking_and_async_coordinators(tenure_local: tenure.Coordinator) -> None:
    with tenure.LeaderLatch(tenure_local.aio, "latch") as latch:
        assert latch.wait(20)

    async def main() -> None:
        ran = asyncio.Event()
        async with tenure.aio.LeaderLatch(tenure_local, "latch") as latch:
            assert await latch.wait(20)

        @tenure.scheduled(tenure_local, "often", every=0.1)
        async def often(due: object) -> None:
            ran.set()

        assert isinstance(often, tenure.jobs.AsyncJob)
        async with often:
            await asyncio.wait_for(ran.wait(), 20)

    asyncio.run(main())


def test_aio_exports_every_async_counterpart() -> None:
    """If ``tenure.X`` has an ``AsyncX`` counterpart, that class is available as ``tenure.aio.X``."""
    modules = [sys.modules[getattr(tenure, name).__module__] for name in dir(tenure) if name[0].isupper()]
    modules += [tasks]
    forms = {
        name: getattr(module, f"Async{name}")
        for name in dir(tenure)
        for module in modules
        if hasattr(module, f"Async{name}")
    }
    assert len(forms) > 5
    assert {name: getattr(tenure.aio, name, None) for name in forms} == forms


PROGRAM = """
import asyncio, logging, tenure

logging.basicConfig(format="%(message)s")


async def awaited(coordinator):
    async with await coordinator.aio.acquire("first"):
        await coordinator.aio.state("first")


async def main():
    with tenure.local() as coordinator:
        await awaited(coordinator)
        print("silent so far", flush=True)
        {first}
        coordinator.state("second")


asyncio.run(main())
"""


@pytest.mark.parametrize(
    "first",
    [
        'coordinator.acquire("job").release()',
        'tenure.LeaderElector(coordinator).run_if_leader("job", int)',
        'tenure.LeaderElector(coordinator).leading("job").__enter__()',
    ],
)
def test_blocking_call_on_event_loop_warns_once(first: str) -> None:
    program = PROGRAM.format(first=first)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == "silent so far\n"
    warnings = [line for line in done.stderr.splitlines() if line.startswith("loop.blocked")]
    assert len(warnings) == 1, done.stderr
    assert "tenure.aio" in warnings[0]
    assert 'File "<string>", line 16, in main' in done.stderr


JOINING = """
import asyncio, tenure


async def main():
    tenure.join("127.0.0.1:{port}", single=True, ephemeral=True).close()


asyncio.run(main())
"""


def test_blocking_join_on_event_loop_suggests_aio_join() -> None:
    command = [sys.executable, "-c", JOINING.format(port=free_ports(1)[0])]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert "from tenure.aio instead" in done.stderr
    assert ", in join\n" in done.stderr


def test_cancelled_acquire_leaves_no_lease(tenure_local: tenure.Coordinator) -> None:
    async def give_up(work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.ensure_future(work)
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(give_up(tenure_local.aio.acquire("job")))
    lease = tenure_local.acquire("job", wait_time=5)
    assert lease is not None
    lease.release()

"""tenure does not change how a program reacts to SIGTERM, except that ``serve`` shuts it down gracefully."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tenure._serve import ServiceGroup
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import NodeGroup

HEAD = "import asyncio, multiprocessing, signal, sys, time, tenure\n"
JOB = """
    def job(_):
        print("begun", flush=True)
        sys.stdin.readline()
        print("ended under", tenure.assert_leader().name, flush=True)

    async def job_of_a_task(_):
        await asyncio.to_thread(job, None)

    signal.signal(signal.SIGINT, signal.SIG_DFL)
    coordinator = tenure.connect(sys.argv[1])
    scheduled = lambda name: tenure.scheduled(coordinator, name, every=0.1)
    """
SERVED = {
    "schedule": "tenure.serve(coordinator, scheduled('job')(job))",
    "latch": "tenure.serve(tenure.LeaderLatch(coordinator, 'job', on_elected=job))",
    "repeated leader": "tenure.serve(tenure.leader(coordinator, 'job', pause=600)(lambda: job(None)))",
    "asyncio": """
        schedule = tenure.scheduled(coordinator, "job", every=0.1)(job_of_a_task)
        asyncio.run(tenure.aio.serve(coordinator.aio, schedule))
        """,
    "blocking in asyncio": "asyncio.run(tenure.aio.serve(scheduled('job')(job)))",
}


@contextlib.contextmanager
def started(*parts: str, arguments: tuple[str, ...] = ()) -> Iterator[subprocess.Popen[str]]:
    """Run a program until it has printed "begun"."""
    command = [sys.executable, "-c", HEAD + "\n".join(map(textwrap.dedent, parts)), *arguments]
    with subprocess.Popen(command, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "begun\n"
            yield process
        finally:
            process.kill()


def is_stopping(process: subprocess.Popen[str]) -> bool:
    """Return whether ``serve`` has restored the default action of SIGINT."""
    with open(f"/proc/{process.pid}/status") as status:
        caught = next(line for line in status if line.startswith("SigCgt:"))
    return not int(caught.split()[1], 16) >> (signal.SIGINT - 1) & 1


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    with NodeGroup(tmp_path_factory.mktemp("nodes"), size=1) as nodes:
        yield nodes


@pytest.mark.shows("J8")
def test_opening_a_coordinator_installs_no_signal_handler(group: NodeGroup) -> None:
    before = {number: signal.getsignal(number) for number in signal.Signals}
    with (
        tenure.connect(group.endpoints) as connected,
        tenure.local(),
        asyncio.run(tenure.aio.connect(group.endpoints)).blocking,
    ):
        assert tenure.LeaderElector(connected).run_if_leader("handlers", lambda: 1) == 1
        assert {number: signal.getsignal(number) for number in signal.Signals} == before


@pytest.mark.shows("J8")
def test_term_ends_a_program_that_waits_in_a_database_driver(group: NodeGroup, postgres: str) -> None:
    program = """
        import psycopg2
        cursor = psycopg2.connect(sys.argv[2]).cursor()
        with tenure.connect(sys.argv[1]).acquire("driver", auto_extend=True):
            print("begun", flush=True)
            cursor.execute("SELECT pg_sleep(60)")
        """
    psycopg2 = pytest.importorskip("psycopg2")
    with (
        started(program, arguments=(group.endpoints, postgres)) as process,
        contextlib.closing(psycopg2.connect(postgres)) as watcher,
    ):
        watcher.autocommit, cursor = True, watcher.cursor()
        eventually(
            lambda: cursor.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'") or cursor.fetchall()
        )
        process.terminate()
        assert process.wait(20) == -signal.SIGTERM


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.shows("Q12")
@pytest.mark.parametrize("served", SERVED.values(), ids=SERVED)
def test_serve_lets_running_work_end_and_releases_its_lease(served: str, group: NodeGroup) -> None:
    with tenure.connect(group.endpoints) as coordinator, started(JOB, served, arguments=(group.endpoints,)) as process:
        process.terminate()
        eventually(lambda: is_stopping(process), what="serve has begun to stop")
        process.terminate()
        assert coordinator.state("job").status == "held"
        assert process.communicate("go on\n", 20)[0] == "ended under job\n"
        assert process.returncode == 0
        assert coordinator.state("job").status == "free"


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_second_ctrl_c_ends_a_program_whose_work_hangs(group: NodeGroup) -> None:
    with started(JOB, "tenure.serve(scheduled('hangs')(job))", arguments=(group.endpoints,)) as process:
        process.send_signal(signal.SIGINT)
        eventually(lambda: is_stopping(process), what="serve has begun to stop")
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == -signal.SIGINT


@pytest.mark.parametrize(
    "served",
    [
        "tenure.serve(coordinator, *services, leader('d'))",
        "asyncio.run(tenure.aio.serve(*services, tenure.aio.leader(coordinator, 'd')(consume_async), coordinator))",
    ],
    ids=["blocking", "asyncio"],
)
def test_serve_stops_all_work_at_once_and_then_closes_the_coordinator(served: str) -> None:
    program = """
        import threading
        all_lead = threading.Barrier(4, lambda: print("begun", flush=True))
        all_stop = threading.Barrier(4, lambda: print("stopping, closed:", coordinator.closed), timeout=20)

        def consume(stop):
            all_lead.wait()
            stop.wait()
            all_stop.wait()

        async def consume_async(stop):
            await asyncio.to_thread(all_lead.wait)
            await stop.wait()
            await asyncio.to_thread(all_stop.wait)

        coordinator = tenure.local()
        leader = lambda name: tenure.leader(coordinator, name)(consume)
        latch = tenure.LeaderLatch(
            coordinator, "c", on_elected=lambda _: all_lead.wait(), on_lost=lambda _: all_stop.wait()
        )
        services = [leader("a"), leader("b"), latch]
        """
    with started(program, served, "print('stopped, closed:', coordinator.closed)") as process:
        process.terminate()
        assert process.communicate(timeout=60)[0] == "stopping, closed: False\nstopped, closed: True\n"
        assert process.returncode == 0


def test_the_waits_for_services_overlap() -> None:
    """During an outage, the wait for each job ends with a timeout, and those must not add up."""

    async def main() -> None:
        first_is_awaited, second_is_awaited = asyncio.Event(), asyncio.Event()

        async def meet(own: asyncio.Event, other: asyncio.Event) -> None:
            own.set()
            await other.wait()

        services = ServiceGroup()
        services.add(lambda: None, lambda: meet(first_is_awaited, second_is_awaited))
        services.add(lambda: None, lambda: meet(second_is_awaited, first_is_awaited))
        async with services:
            pass

    asyncio.run(asyncio.wait_for(main(), 30))


def test_worker_that_a_served_job_forks_ends_on_term(group: NodeGroup) -> None:
    program = """
        def forks(_):
            forking = multiprocessing.get_context("fork")
            rounds = forking.RawValue("q")
            def compute():
                # It makes no system call that the signal could interrupt.
                while True:
                    rounds.value += 1
            worker = forking.Process(target=compute)
            worker.start()
            while not rounds.value:
                time.sleep(0.01)
            worker.terminate()
            worker.join(10)
            print("begun" if worker.exitcode == -signal.SIGTERM else worker.kill(), flush=True)
        tenure.serve(scheduled("forks")(forks))
        """
    with started(JOB, program, arguments=(group.endpoints,)) as process:
        assert process.poll() is None


def test_serve_rejects_closed_objects() -> None:
    with tenure.local() as coordinator:
        latch = tenure.LeaderLatch(coordinator, "a")
        latch.start()
        started: list[Any] = [
            tenure.scheduled(coordinator, "b", every=3600)(print),
            tenure.job(coordinator, "c")(print),
            tenure.Supervisor(coordinator, list, print),
        ]
        for thing in started:
            thing.start()
        for thing in (latch, *started):
            thing.close()
            with pytest.raises(tenure.UsageError, match="is closed"):
                tenure.serve(thing)
        without_coordinator = (
            tenure.job(coordinator, "d")(print),
            tenure.scheduled(coordinator, "e", every=3600)(print),
        )
    for thing in without_coordinator:
        with pytest.raises(tenure.UsageError, match="is closed"):
            tenure.serve(thing)


def test_serve_rejects_unsupported_objects(tenure_local: tenure.Coordinator) -> None:
    latch = tenure.LeaderLatch(tenure_local, "job")
    refused: dict[str, Any] = {
        "cannot run function": lambda: 1,
        "cannot run tuple": (latch, "job"),
        "aio.serve": tenure.aio.LeaderLatch(tenure_local, "job"),
    }
    for message, thing in refused.items():
        with pytest.raises(tenure.UsageError, match=message):
            tenure.serve(latch, thing)
    with ThreadPoolExecutor(1) as pool, pytest.raises(tenure.UsageError, match="main thread"):
        pool.submit(tenure.serve, latch).result()
    assert not latch.started

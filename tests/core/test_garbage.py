"""After a failure, nothing large or scarce waits for the garbage collector.

An exception keeps every frame of its traceback alive, with the callers of those frames and all their variables. One
reference from there back to the exception is therefore enough to keep whatever the application was working on.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import logging
import os
import socket
import ssl
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure import Limit, MigrationGate, Supervisor
from tenure.electors import FutureLeaderElector, ThreadLeaderElector
from tenure.observe import ElectionListener, History, MemorySink
from tenure.testing import FakeCoordinator, eventually
from tests.jobs.support_timeouts import TIMEOUT_S, Timeouts
from tests.support.certificates import HOST, Authority
from tests.support.nodes import free_ports

PATIENCE_S = 20.0
NO_WAIT = tenure.ElectionOptions(wait_time=0)


class Broken(Exception):
    pass


class Large:
    """Stands for the data that a function has in its local variables."""


class Scene:
    """A coordinator, and functions that fail in various ways while they hold a ``Large``."""

    def __init__(self, fake: FakeCoordinator, timeouts: Timeouts) -> None:
        self.fake = fake
        self.alive: weakref.WeakSet[Large] = weakref.WeakSet()
        self.created = 0
        self.timeouts = timeouts
        self.may_return = threading.Event()

    def large(self) -> Large:
        self.alive.add(large := Large())
        self.created += 1
        return large

    def fail(self, *_: object) -> Any:
        _large = self.large()
        raise Broken

    async def fail_async(self, *_: object) -> Any:
        self.fail()

    def wait(self, *_: object) -> Any:
        _large = self.large()
        raise tenure.NotDone(retry_after=3600)

    def hang(self, *_: object) -> Any:
        _large = self.large()
        self.timeouts.skip()
        assert self.may_return.wait(PATIENCE_S)
        raise Broken

    async def hang_async(self, *_: object) -> Any:
        _large = self.large()
        self.timeouts.skip()
        await asyncio.Event().wait()

    def lose(self, *_: object) -> Any:
        for lease in list(self.fake.leases()):
            self.fake.lose(lease.name)
        self.fail()

    async def lose_async(self, *_: object) -> Any:
        _large = self.large()
        for lease in list(self.fake.leases()):
            self.fake.lose(lease.name)
        await asyncio.Event().wait()

    async def cancel(self, start: Callable[[Any], Any]) -> None:
        """Cancel the task ``start(function)`` while it is in that function."""

        async def function(*_: object) -> None:
            _large = self.large()
            tasks[0].cancel()
            await asyncio.Event().wait()

        tasks = [asyncio.ensure_future(start(function))]
        await asyncio.wait(tasks)
        # The task has the exception, whose traceback has this variable.
        tasks.clear()

    def run_job(self, function: Any, **options: Any) -> Any:
        define: Any = tenure.aio.job if inspect.iscoroutinefunction(function) else tenure.job
        return define(self.fake, "job", **options)(function).run("a")

    def serve(self, service: Any) -> None:
        """Run a service until one of its functions has been called."""
        before = self.created
        with contextlib.closing(service):
            service.start()
            eventually(lambda: self.created > before, PATIENCE_S)

    async def serve_async(self, service: Any) -> None:
        before = self.created
        service.start()
        await asyncio.to_thread(eventually, lambda: self.created > before, PATIENCE_S)
        await service.close()


def step(do: Any, **options: Any) -> Any:
    async def function(run: Any) -> None:
        await run.step("step", do, **options)

    return function if inspect.iscoroutinefunction(do) else lambda run: run.step("step", do, **options)


def inside(block: Any, function: Callable[[], object]) -> None:
    with block:
        function()


async def inside_async(block: Any, function: Any) -> None:
    async with block:
        await function()


def held(s: Scene, function: Callable[[], object]) -> None:
    inside(s.fake.acquire("a"), function)


def in_outage(function: Callable[[FakeCoordinator], object]) -> None:
    with FakeCoordinator(real_time=True, timeout=0.01) as fake, fake.outage():
        function(fake)


async def in_outage_async(function: Callable[[FakeCoordinator], Any]) -> None:
    with FakeCoordinator(real_time=True, timeout=0.01) as fake, fake.outage():
        await function(fake)


def on_thread(s: Scene, function: Any) -> None:
    with ThreadLeaderElector(s.fake) as elector:
        elector.run_if_leader("a", function).result()


async def awaiting_thread(s: Scene) -> None:
    with ThreadLeaderElector(s.fake) as elector:
        await elector.run_if_leader("a", s.fail)


def on_pool(s: Scene) -> None:
    with ThreadPoolExecutor() as pool:
        FutureLeaderElector(s.fake).run_if_leader("a", pool.submit, s.fail).result()


def with_listeners(s: Scene) -> None:
    listener: Any = ElectionListener()
    listener.on_ended = s.fail
    with contextlib.closing(History(MemorySink())) as history:
        tenure.LeaderElector(s.fake, listeners=[listener, history]).run_if_leader("a", s.fail)


def cancelled_run(s: Scene) -> None:
    def function(run: Any) -> None:
        _large = s.large()
        s.fake.jobs.cancel("job", "a")
        run.step("step", print)

    s.run_job(function)


def anyway(fake: FakeCoordinator, function: Any, **options: Any) -> Any:
    elector: Any = tenure.aio.LeaderElector if inspect.iscoroutinefunction(function) else tenure.LeaderElector
    return tenure.leader_only(elector(fake, NO_WAIT), "a", failure_mode="run_anyway", **options)(function)()


FAILURES: dict[str, Callable[[Scene], Any]] = {
    "job": lambda s: s.run_job(s.fail),
    "job, async": lambda s: s.run_job(s.fail_async),
    "job, on_error": lambda s: s.run_job(s.fail, on_error=s.fail),
    "job, timeout": lambda s: s.run_job(s.hang, timeout=TIMEOUT_S),
    "job, timeout, async": lambda s: s.run_job(s.hang_async, timeout=TIMEOUT_S),
    "job, lost": lambda s: s.run_job(s.lose),
    "job, cancelled": cancelled_run,
    "job, task cancelled": lambda s: s.cancel(s.run_job),
    "job, no slot": lambda s: held(s, lambda: s.run_job(Limit(s.fake, "a", 1, wait_time=0)(print))),
    "step": lambda s: s.run_job(step(s.fail)),
    "step, async": lambda s: s.run_job(step(s.fail_async)),
    "step, refused": lambda s: s.run_job(step(s.fail, retry_on=Broken)),
    "step, lost": lambda s: s.run_job(step(s.lose)),
    "step, timeout": lambda s: s.run_job(step(s.hang), timeout=TIMEOUT_S),
    "step, timeout, async": lambda s: s.run_job(step(s.hang_async), timeout=TIMEOUT_S),
    "schedule": lambda s: s.serve(tenure.scheduled(s.fake, "job", every=0.1)(s.fail)),
    "schedule, async": lambda s: s.serve_async(tenure.aio.scheduled(s.fake, "job", every=0.1)(s.fail_async)),
    "elector": lambda s: tenure.LeaderElector(s.fake).run_if_leader("a", s.fail),
    "elector, result": lambda s: tenure.LeaderElector(s.fake).run_if_leader_result("a", s.fail),
    "elector, lost": lambda s: tenure.LeaderElector(s.fake).run_if_leader("a", s.lose),
    "elector, block": lambda s: inside(tenure.LeaderElector(s.fake).leading("a"), s.fail),
    "elector, outage": lambda s: in_outage(lambda fake: tenure.LeaderElector(fake, NO_WAIT).run_if_leader("a", print)),
    "elector, listeners": with_listeners,
    "async elector": lambda s: tenure.aio.LeaderElector(s.fake).run_if_leader("a", s.fail_async),
    "async elector, result": lambda s: tenure.aio.LeaderElector(s.fake).run_if_leader_result("a", s.fail_async),
    "async elector, lost": lambda s: tenure.aio.LeaderElector(s.fake).run_if_leader("a", s.lose_async),
    "async elector, cancelled": lambda s: s.cancel(lambda f: tenure.aio.LeaderElector(s.fake).run_if_leader("a", f)),
    "async elector, block": lambda s: inside_async(tenure.aio.LeaderElector(s.fake).leading("a"), s.fail_async),
    "async elector, block lost": lambda s: inside_async(tenure.aio.LeaderElector(s.fake).leading("a"), s.lose_async),
    "thread elector": lambda s: on_thread(s, s.fail),
    "thread elector, lost": lambda s: on_thread(s, s.lose),
    "thread elector, awaited": awaiting_thread,
    "future elector": on_pool,
    "future elector, outage": lambda s: in_outage(
        lambda fake: FutureLeaderElector(fake, NO_WAIT).run_if_leader("a", s.fail).result()
    ),
    "leader_only": lambda s: anyway(s.fake, s.fail),
    "leader_only, outage": lambda s: in_outage(lambda fake: anyway(fake, s.fail)),
    "leader_only, outage, result": lambda s: in_outage(lambda fake: anyway(fake, s.fail, result=True)),
    "leader_only, outage, async": lambda s: in_outage_async(lambda fake: anyway(fake, s.fail_async)),
    "lock": lambda s: inside(tenure.Lock(s.fake, "a", listeners=[ElectionListener()]), s.fail),
    "lock, timeout": lambda s: held(s, tenure.Lock(s.fake, "a", wait_time=0).acquire),
    "lock, lost": lambda s: inside(tenure.Lock(s.fake, "a"), lambda: s.fake.lose("a")),
    "lock, outage": lambda s: in_outage(lambda fake: tenure.Lock(fake, "a", wait_time=0).acquire()),
    "async lock, lost": lambda s: inside_async(tenure.aio.Lock(s.fake, "a"), s.lose_async),
    "async lock, cancelled": lambda s: s.cancel(lambda f: inside_async(tenure.aio.Lock(s.fake, "a"), f)),
    "async lock, outage": lambda s: in_outage_async(lambda fake: tenure.aio.Lock(fake, "a", wait_time=0).acquire()),
    "record, conflict": lambda s: s.fake.records.put("a", b"", expected_version=7),
    "record, conflict, async": lambda s: s.fake.aio.records.put("a", b"", expected_version=7),
    "migration": lambda s: MigrationGate(s.fake).run("a", s.fail, lambda: False),
    "migration, lost": lambda s: MigrationGate(s.fake).run("a", s.lose, lambda: False),
    "migration, async": lambda s: tenure.aio.MigrationGate(s.fake, allow_ephemeral=True).run("a", s.fail_async),
    "leader": lambda s: s.serve(tenure.leader(s.fake, "a")(s.fail)),
    "leader, async": lambda s: s.serve_async(tenure.aio.leader(s.fake, "a")(s.fail_async)),
    "leader, lost, async": lambda s: s.serve_async(tenure.aio.leader(s.fake, "a")(s.lose_async)),
    "latch": lambda s: s.serve(tenure.LeaderLatch(s.fake, "a", on_elected=s.fail)),
    "supervisor": lambda s: s.serve(Supervisor(s.fake, lambda: ["a"], s.fail)),
    "supervisor, async": lambda s: s.serve_async(tenure.aio.Supervisor(s.fake, lambda: ["a"], s.fail_async)),
    "supervisor, waiting": lambda s: s.serve(Supervisor(s.fake, lambda: ["a"], s.wait)),
    "supervisor, keys": lambda s: s.serve(Supervisor(s.fake, s.fail, print)),
}


@pytest.fixture
def no_collector() -> Iterator[None]:
    # pytest keeps the log records of a test, with their exceptions.
    logging.disable()
    gc.disable()
    yield
    gc.enable()
    logging.disable(logging.NOTSET)


EXPECTED = (Broken, tenure.CoordinationError)


def call(scene: Scene, failure: Callable[[Scene], Any]) -> Any:
    _large = scene.large()
    with contextlib.suppress(*EXPECTED):
        await_if_needed(scene, failure(scene))


def await_if_needed(scene: Scene, result: object) -> None:
    if inspect.iscoroutine(result):
        asyncio.run(call_async(scene, result))


async def call_async(scene: Scene, failure: Any) -> None:
    _large = scene.large()
    with contextlib.suppress(*EXPECTED):
        await failure


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("name", FAILURES)
@pytest.mark.shows("O14")
def test_failure_frees_the_variables_of_its_frames(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with FakeCoordinator(real_time=True) as fake:
        scene = Scene(fake, Timeouts(monkeypatch))
        call(scene, FAILURES[name])
        scene.may_return.set()
        eventually(lambda: not scene.alive, PATIENCE_S)


def break_connections_to(port: int) -> int:
    broken = 0
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            connection = socket.socket(fileno=descriptor)
            try:
                if connection.family == socket.AF_INET and connection.getpeername()[1] == port:
                    connection.shutdown(socket.SHUT_RDWR)
                    broken += 1
            finally:
                connection.detach()
    return broken


def resources() -> tuple[int, int]:
    return len(os.listdir("/dev/fd")), sum(type(each) is ssl.SSLObject for each in gc.get_objects())


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.shows("O14")
def test_reconnection_frees_descriptors_and_tls_sessions(has_tls: bool, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    address = f"{HOST}:{port}"
    access: dict[str, Any] = {"tls": Authority(tmp_path).issue("a", HOST) if has_tls else None}
    with (
        tenure.join(address, single=True, data_dir=str(tmp_path / "data"), **access),
        tenure.connect(address, timeout=PATIENCE_S, **access) as client,
    ):
        client.records.get("a")
        before = resources()
        for _ in range(3):
            assert break_connections_to(port)
            client.records.get("a")
        eventually(lambda: all(now <= was for now, was in zip(resources(), before, strict=True)), PATIENCE_S)

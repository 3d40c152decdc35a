"""Ctrl-C at any instruction of a blocking elector leaves no lease behind.

``sys.settrace`` raises the interrupt before a chosen instruction. Python itself looks for signals only at some instructions. The
elector must pass the harder test. The client has locks, and must pass the real one.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import opcode
import sys
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import tenure
from tenure import LeaderElector
from tenure.cluster.client.backend import raft_of
from tenure.core.runtime.env import new_loop
from tenure.core.runtime.waiters import TaskWaiter
from tenure.core.values import Outcome
from tests.electors.stub_coordinator import StubCoordinator
from tests.support import eventually
from tests.support_cluster import NodeGroup

TENURE = str(Path(tenure.__file__).parent)
CORE = f"{TENURE}/core"

# Python looks for signals when a function begins, after a call, and before it loops. These are the names in all versions.
CALLS = frozenset(("CALL", "CALL_KW", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX", "CALL_METHOD"))
LOOPS = frozenset(("JUMP_BACKWARD", "JUMP_ABSOLUTE"))


class Interrupter:
    """Raises ``error`` before the ``at``-th instruction of some files.

    Args:
        at: the number of the instruction, from 1.
        sources: beginnings of the files' paths.
        anywhere: count every instruction, not only those before which Python looks for signals.
    """

    def __init__(self, at: int, sources: tuple[str, ...], *, anywhere: bool, error: type[BaseException]) -> None:
        self._left = at
        self._error = error
        self._sources = sources
        self._anywhere = anywhere
        # By identity: a kept frame would keep the variables of its function.
        self._before: dict[int, str] = {}
        self.where = ""

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        # Python ignores exceptions from ``__del__``, interrupts included.
        if not frame.f_code.co_filename.startswith(self._sources) or frame.f_code.co_name == "__del__":
            return None
        frame.f_trace_opcodes = True
        if event == "call":
            self._before[id(frame)] = ""
        if event == "opcode" and (self._may_interrupt(frame) or self._anywhere):
            self._left -= 1
            if self._left == 0:
                self.where = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno} {frame.f_code.co_name}"
                raise self._error
        return self

    def _may_interrupt(self, frame: FrameType) -> bool:
        instruction = opcode.opname[frame.f_code.co_code[frame.f_lasti]]
        before = self._before[id(frame)]
        self._before[id(frame)] = instruction
        # Instructions between a call and the ``return`` of its value belong to the call.
        return not before or instruction == "RESUME" or (before in CALLS | LOOPS and instruction != "RETURN_VALUE")


def interrupted_at(
    at: int,
    run: Callable[[], object],
    sources: tuple[str, ...] = (TENURE,),
    *,
    anywhere: bool = True,
    error: type[BaseException] = KeyboardInterrupt,
) -> str:
    """Run with one interrupt. Returns where it came, or nothing if the run was over before."""
    interrupter = Interrupter(at, sources, anywhere=anywhere, error=error)
    before = sys.gettrace()
    # Python 3.12 traces instructions only if a frame asked for it before tracing began.
    sys._getframe().f_trace_opcodes = True
    sys.settrace(interrupter)
    try:
        # In a generator, which has its own "exception being handled". An interrupt inside a handler can leave that set for ever.
        next(run() for _ in range(1))
    except error:
        pass
    else:
        assert not interrupter.where or error is KeyboardInterrupt, f"the error was swallowed at {interrupter.where}"
    finally:
        sys.settrace(before)
    assert sys.exc_info()[1] is None, f"an interrupt at {interrupter.where} would become the context of later errors"
    return interrupter.where


def plainly(coordinator: Any, calls: list[int]) -> None:
    LeaderElector(coordinator).run_if_leader("job", calls.append, 1)


def failing(coordinator: Any, calls: list[int]) -> None:
    def action() -> None:
        calls.append(1)
        raise ValueError

    LeaderElector(coordinator).run_if_leader_result("job", action)


def within(coordinator: Any, calls: list[int]) -> None:
    with LeaderElector(coordinator).leading("job"):
        calls.append(1)


def within_a_generator(coordinator: Any, calls: list[int]) -> None:
    def steps() -> Generator[int, None, None]:
        with LeaderElector(coordinator).leading("job"):
            calls.append(1)
            yield 1

    made = steps()
    next(made)
    made.close()


def auto_extended(coordinator: Any, calls: list[int]) -> None:
    LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True)).run_if_leader("job", calls.append, 1)


def is_free(coordinator: Any) -> bool:
    state = coordinator.state("job", consistent=True)
    return (state.leader, state.waiters) == (None, 0)


WAYS = [plainly, failing, within, within_a_generator]


@pytest.fixture
def _no_collector() -> Iterator[None]:
    """The garbage collector must not release anything by luck."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("run", WAYS)
@pytest.mark.shows("D1")
def test_an_interrupt_at_any_instruction_leaves_no_lease(run: Callable[[Any, list[int]], None]) -> None:
    for at in range(1, 2000):
        coordinator, calls = StubCoordinator(), list[int]()
        # Python 3.14 has instructions between the last call and the release at which no signal arrives.
        anywhere = sys.version_info < (3, 14)
        where = interrupted_at(at, functools.partial(run, coordinator, calls), anywhere=anywhere)
        if not where:
            break
        assert not coordinator.held, f"instruction {at}, {where}"
        assert len(coordinator.acquired) <= 1
        assert len(calls) <= len(coordinator.acquired)
        if not calls and coordinator.outcomes:
            # Nothing ran, so the minimum lease time must not keep the name occupied.
            assert list(coordinator.outcomes.values()) in ([Outcome.NOT_STARTED], [Outcome.CANCELLED])
        assert tenure.current_lease() is None, f"instruction {at}, {where}"
    assert at > 100


@pytest.fixture(params=["local", "connected"])
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tenure.Coordinator]:
    """In one process, the I/O thread writes and reads. A connected caller's own thread does."""
    with contextlib.ExitStack() as stack:
        if request.param == "local":
            yield stack.enter_context(tenure.local())
        else:
            group = stack.enter_context(NodeGroup(tmp_path, size=1))
            yield stack.enter_context(tenure.connect(group.endpoints))


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("run", [*WAYS, auto_extended])
@pytest.mark.shows("D1")
def test_an_interrupt_anywhere_in_the_client_leaves_no_lease_either(
    client: tenure.Coordinator, run: Callable[[Any, list[int]], None]
) -> None:
    with client as coordinator:
        for at in range(1, 2000):
            calls: list[int] = []
            where = interrupted_at(at, functools.partial(run, coordinator, calls), (TENURE,), anywhere=False)
            if not where:
                break
            eventually(functools.partial(is_free, coordinator), what=f"the name is free, point {at}, {where}")
            assert len(calls) <= 1
            assert not raft_of(coordinator).held.leases
            eventually(
                lambda: not raft_of(coordinator).dispatcher.live, what=f"no request is left, point {at}, {where}"
            )
            eventually(
                lambda: not any(each.renewing for each in raft_of(coordinator).sessions.all()),
                what=f"no renewal, {where}",
            )
    assert at > 50


class TimeLimitError(ValueError, TypeError, LookupError, RuntimeError):
    """What a signal handler raises, as Celery's soft time limit does. It has the types that code likes to catch."""


def with_records(coordinator: Any, calls: list[int]) -> None:
    with coordinator.acquire("job", metadata={"a": 1}) or contextlib.nullcontext() as lease:
        if lease is not None:
            lease.extend()
            coordinator.records.put("key", b"value", lease=lease)
            coordinator.acquire("job")


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("run", [plainly, auto_extended, with_records])
@pytest.mark.shows("J10")
def test_error_of_a_signal_handler_reaches_the_caller(
    client: tenure.Coordinator, run: Callable[[Any, list[int]], None]
) -> None:
    for at in range(1, 2000):
        if not interrupted_at(at, functools.partial(run, client, []), anywhere=False, error=TimeLimitError):
            break
        # A lease of the test's own may be left: the error came before its ``with``.
        for lease in list(raft_of(client).held.leases.values()):
            raft_of(client).begin_release(lease, Outcome.CANCELLED, None)
        eventually(functools.partial(is_free, client))
    assert at > 50


@pytest.mark.parametrize("verb", ["acquire", "acquire_all", "resume"])
def test_an_interrupt_of_a_task_right_after_its_grant_leaves_no_lease(verb: str) -> None:
    with tenure.local() as coordinator:
        what: object = ["job"] if verb == "acquire_all" else "job"
        if verb == "resume":
            lease = coordinator.acquire("job")
            assert lease is not None
            what = lease.export()
        assert interrupted_at(1, lambda: asyncio.run(getattr(coordinator.aio, verb)(what)), (f"{CORE}/lease.py",))
        eventually(functools.partial(is_free, coordinator), what="the name is free")


@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, new_loop])
def test_results_reach_an_event_loop_that_is_interrupted_as_they_arrive(
    make_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    """``asyncio.run`` starts its loop again, and waits for the tasks that it cancels."""

    async def make_waiters() -> list[TaskWaiter]:
        return [TaskWaiter(), TaskWaiter()]

    for at in range(1, 100):
        with contextlib.closing(make_loop()) as loop, ThreadPoolExecutor(1) as io_thread:
            waiters = loop.run_until_complete(make_waiters())
            for waiter in waiters:
                io_thread.submit(waiter.finish, 1).result()
            arrived = functools.partial(loop.run_until_complete, loop.create_task(asyncio.sleep(0)))
            where = interrupted_at(at, arrived, (CORE,), anywhere=False)
            arrived()
            assert all(waiter.future.done() for waiter in waiters), where
        if not where:
            break
    assert at > 5

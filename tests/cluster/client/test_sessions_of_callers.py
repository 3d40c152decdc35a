"""Tests races between a calling thread that acquires or releases a lease, and the I/O thread that runs its session.

Only one of the two threads runs at a time. Each test forces a thread switch before one line of the client's code, and
repeats that for every line.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

import pytest

from tenure._connect_raft import raft_of
from tenure.cluster.client import renewal
from tenure.cluster.client.acquire import AcquireRequest
from tenure.cluster.client.link.request import RequestState
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.core import arguments
from tenure.core.api.lease import AsyncLease, Lease, begin_release
from tenure.core.values import Extended, Outcome
from tenure.runtime.errors import LossReason
from tenure.runtime.waiters import ThreadWaiter
from tests.cluster.client.support import World, auto_extended, simulate

LEASE_S = 6
# Long enough for a renewal and the checks that follow it.
PAUSE_S = 2.5
MAY_END = {"revoked": LossReason.REVOKED, "session ended": LossReason.SESSION_ENDED}
CLIENT = str(Path(renewal.__file__).parent)


class ThreadSwitcher:
    """Alternates between the event loop and a calling thread whose requests the lease table serves immediately."""

    def __init__(self, world: World, line: int) -> None:
        self.world = world
        self.client = raft_of(world.coordinator)
        self.switched = False
        self._lines_left = line
        self._callers_turn, self._loops_turn = threading.Semaphore(0), threading.Semaphore(0)

    def _ask(self, waiting: object, number: int, request: object, data: bytes, timeout_ms: int) -> bytes | None:
        return pack([number, self.world.cluster.apply(unpack(data[4:])[2])]) if timeout_ms else None

    def tracer(self, source: str, switch: Callable[[], object]) -> Any:
        def trace(frame: FrameType, event: str, argument: object) -> Any:
            if not frame.f_code.co_filename.startswith(source):
                return None
            if event == "line" and not self.client.held.guard._is_owned():  # type: ignore[attr-defined]
                self._lines_left -= 1
                if self._lines_left == 0:
                    self.switched = True
                    switch()
            return trace

        return trace

    def to_loop(self) -> None:
        self._loops_turn.release()
        assert self._callers_turn.acquire(timeout=10)

    def to_caller(self) -> None:
        self._callers_turn.release()
        assert self._loops_turn.acquire(timeout=10)

    async def advance_with_a_switch(self, seconds: float) -> None:
        """Advance time, and switch to the calling thread in the middle of the session's code."""
        before = sys.gettrace()
        sys.settrace(self.tracer(renewal.__file__, self.to_caller))
        try:
            await self.world.advance(seconds)
        finally:
            sys.settrace(before)

    @contextlib.contextmanager
    def caller(self, work: Callable[[], object], trace: Any) -> Iterator[None]:
        """Run ``work`` in a calling thread.

        The block starts when ``work`` finishes or calls ``to_loop``, and exits only after ``work`` has finished.
        """

        def run() -> None:
            sys.settrace(trace)
            try:
                work()
            finally:
                sys.settrace(None)
                self._loops_turn.release(2)

        assert self.client.dispatcher.link.connection is not None
        with (
            ThreadPoolExecutor(1) as thread,
            patch.object(self.client.dispatcher.link.connection._stream, "ask", self._ask),
        ):
            done = thread.submit(run)
            assert self._loops_turn.acquire(timeout=10)
            try:
                yield
            finally:
                self._callers_turn.release()
            done.result(10)

    def acquisition(self) -> tuple[AcquireRequest, ThreadWaiter]:
        spec = arguments.acquire_spec((b"job",), LEASE_S, 10 * LEASE_S, 1, 0, True, None, None, b"me")
        with patch("tenure.runtime.waiters._blocked_loop_reported", True):
            return AcquireRequest(self.client.sessions, spec, 5.0), ThreadWaiter(self.client.dispatcher.wake_soon)

    def acquire_up_to_the_grant(self, request: AcquireRequest, waiter: ThreadWaiter) -> None:
        """Start the acquisition, and switch to the event loop between reading the reply and attaching the lease."""

        def later() -> None:
            del request._hand_over
            self.to_loop()
            request._hand_over()

        request._hand_over = later  # type: ignore[method-assign]
        self.client.dispatcher.start(request, waiter)

    def revoke(self) -> None:
        """Revoke the caller's lease, if it has one, without sending a push message."""
        self.world.cluster.apply([int(Op.REVOKE), b"job", None, False])

    async def check(self, waiter: ThreadWaiter, may_end: LossReason | None) -> None:
        """Check that the holder's deadline never exceeds the table's, and that the lease is not lost unexpectedly."""
        world = self.world
        await world.until(lambda: waiter.done)
        lease = Lease(self.client, waiter.take()[0])
        for _ in range(4 * LEASE_S):
            rows = world.cluster.table.rows(b"job", world.cluster.stamp())
            assert lease.remaining() <= sum(row[4] for row in rows if row[2] == lease.token) / 1000
            await world.advance(0.5)
        assert lease.lost.reason in (None, may_end)
        lease._release_soon()


def at_every_line(scenario: Callable[[ThreadSwitcher], Awaitable[None]]) -> None:
    async def switches(line: int, world: World) -> bool:
        turns = ThreadSwitcher(world, line)
        await scenario(turns)
        return turns.switched

    lines = next(line for line in itertools.count(1) if not simulate(partial(switches, line)))
    assert lines > 10


@pytest.mark.shows("I8")
@pytest.mark.parametrize("meanwhile", ["revoked", "session ended", "other lease released", "session idle"])
def test_session_changes_while_acquiring_thread_is_paused(meanwhile: str) -> None:
    async def scenario(turns: ThreadSwitcher) -> None:
        world, client = turns.world, turns.client
        other = await auto_extended(world, "other", LEASE_S)
        if meanwhile == "session idle":
            # The session expires while the calling thread is paused, and another acquisition notices that.
            await other.release()
            other = await auto_extended(world, "other", 10 * LEASE_S)
            await world.advance(LEASE_S - 1)
        request, waiter = turns.acquisition()
        with turns.caller(partial(client.dispatcher.start, request, waiter), turns.tracer(CLIENT, turns.to_loop)):
            if meanwhile == "revoked":
                turns.revoke()
            elif meanwhile == "session ended":
                client.sessions.end_all(LossReason.SESSION_ENDED)
            elif meanwhile == "other lease released":
                other._release_soon()
            await world.advance(PAUSE_S)
            if meanwhile == "session idle":
                await (await auto_extended(world, "third", LEASE_S)).release()
        await turns.check(waiter, MAY_END.get(meanwhile))
        assert meanwhile in MAY_END or not world.cluster.of(Op.ABANDON)
        await other.release()

    at_every_line(scenario)


@pytest.mark.shows("I8")
def test_revoked_grant_is_attached_during_renewal() -> None:
    async def scenario(turns: ThreadSwitcher) -> None:
        other = await auto_extended(turns.world, "other", LEASE_S)
        request, waiter = turns.acquisition()
        with turns.caller(partial(turns.acquire_up_to_the_grant, request, waiter), None):
            turns.revoke()
            await turns.advance_with_a_switch(PAUSE_S)
        await turns.check(waiter, LossReason.REVOKED)
        await other.release()

    at_every_line(scenario)


def test_abandoned_grant_is_freed_after_long_outage() -> None:
    async def scenario(world: World) -> None:
        turns = ThreadSwitcher(world, 0)
        leases = [await auto_extended(world, name, LEASE_S) for name in ("other", "revoked")]
        request, waiter = turns.acquisition()
        with turns.caller(partial(turns.acquire_up_to_the_grant, request, waiter), None):
            world.cluster.apply([int(Op.REVOKE), b"revoked", None, False])
            await world.advance(PAUSE_S)
            world.stop_nodes()
        await world.advance(3 * LEASE_S)
        world.restart_nodes(frozen_s=3 * LEASE_S)
        await turns.check(waiter, None)
        for lease in leases:
            await lease.release()

    simulate(scenario)


def test_an_extension_before_the_first_timers_does_not_delay_the_renewal() -> None:
    async def scenario(world: World) -> None:
        turns = ThreadSwitcher(world, 0)
        await (await auto_extended(world, "other", LEASE_S)).release()
        request, waiter = turns.acquisition()
        with turns.caller(partial(turns.client.dispatcher.start, request, waiter), None):
            assert isinstance(await AsyncLease(turns.client, waiter.take()[0]).extend(3 * LEASE_S), Extended)
        await world.advance(2 * LEASE_S)
        await turns.check(waiter, None)

    simulate(scenario)


def test_a_grant_that_the_io_thread_reads_for_the_caller_is_renewed() -> None:
    """The I/O thread reads the reply with in-memory connections, and when other calls are pending."""

    async def scenario(world: World) -> None:
        turns = ThreadSwitcher(world, 0)
        await (await auto_extended(world, "other", LEASE_S)).release()
        request, waiter = turns.acquisition()
        turns.client.dispatcher.start(request, waiter)
        assert request.state is RequestState.SENT_DIRECTLY
        await turns.check(waiter, None)

    simulate(scenario)


def test_session_is_renewed_while_caller_waits() -> None:
    async def scenario(world: World) -> None:
        turns = ThreadSwitcher(world, 0)
        await (await auto_extended(world, "other", LEASE_S)).release()
        assert await world.aio.acquire("job", lease_time=1.5 * LEASE_S)
        request, waiter = turns.acquisition()
        with turns.caller(partial(turns.client.dispatcher.start, request, waiter), None):
            assert not waiter.done
        await turns.check(waiter, None)
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 1

    simulate(scenario)


def test_a_release_stops_no_timer_that_a_newer_lease_needs() -> None:
    async def scenario(turns: ThreadSwitcher) -> None:
        world = turns.world
        lease, released = await auto_extended(world, "job", LEASE_S), turns.acquisition()[1]
        release = partial(begin_release, turns.client, lease._state, Outcome.COMPLETED, released)
        with turns.caller(release, turns.tracer(CLIENT, turns.to_loop)):
            other = await auto_extended(world, "other", LEASE_S)
        await world.advance(2 * LEASE_S)
        assert await other.release()

    at_every_line(scenario)


def test_release_during_timer_setup_leaks_no_timer() -> None:
    async def scenario(turns: ThreadSwitcher) -> None:
        world, client = turns.world, turns.client
        await (await auto_extended(world, "other", LEASE_S)).release()
        request, waiter = turns.acquisition()
        released = turns.acquisition()[1]

        def work() -> None:
            client.dispatcher.start(request, waiter)
            turns.to_loop()
            begin_release(client, waiter.take()[0], Outcome.COMPLETED, released)

        with turns.caller(work, None):
            await turns.advance_with_a_switch(0.5)
        await world.advance(0.5)
        assert released.take() is True
        assert world.counts() == {}

    at_every_line(scenario)

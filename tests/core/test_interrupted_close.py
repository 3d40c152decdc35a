"""Tests that a coordinator finishes closing, and its I/O thread exits, even if ``close`` is interrupted."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections.abc import Callable

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure._coordinator import Coordinator
from tests.support import eventually

WITHIN_S = 10.0


def cancelled(opened: Coordinator) -> None:
    async def main() -> None:
        closing = asyncio.ensure_future(opened.aio.close(limit=0.2))
        await asyncio.sleep(0)
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing

    asyncio.run(main())


def without_a_loop(opened: Coordinator) -> None:
    with pytest.raises(RuntimeError, match="no running event loop"):
        opened.aio.close(limit=0.2).send(None)


async def _entered(opened: Coordinator) -> None:
    async with opened.aio:
        await asyncio.get_running_loop().create_future()


def in_a_coroutine_that_is_closed(opened: Coordinator) -> None:
    async def main() -> None:
        run = _entered(opened)
        run.send(None)
        run.close()

    asyncio.run(main())


def in_a_coroutine_whose_loop_is_closed(opened: Coordinator) -> None:
    loop = asyncio.new_event_loop()
    run = _entered(opened)
    task = loop.create_task(run)
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    # The task stays pending on purpose, so suppress asyncio's warning about it.
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    run.close()


def interrupted(opened: Coordinator) -> None:
    lease = opened.acquire("job")
    assert lease is not None
    closing, over = threading.Event(), threading.Event()
    main = threading.main_thread().ident or 0

    def interrupt(*_: object) -> None:
        if not over.is_set():
            over.set()
            lease._release_soon()
            raise KeyboardInterrupt

    def send_signals() -> None:
        # Send the signal repeatedly, because one that arrives just before the main thread blocks does not wake it.
        closing.wait(WITHIN_S)
        while not over.wait(0.02):
            signal.pthread_kill(main, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, interrupt)
    thread = threading.Thread(target=send_signals)
    thread.start()
    lease.lost.on_set(closing.set)
    try:
        with pytest.raises(KeyboardInterrupt):
            opened.close(limit=60)
    finally:
        over.set()
        thread.join()
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize(
    "give_up",
    [
        cancelled,
        without_a_loop,
        in_a_coroutine_that_is_closed,
        in_a_coroutine_whose_loop_is_closed,
        interrupted,
    ],
)
@pytest.mark.shows("D3")
def test_interrupted_close_still_stops_io_thread(give_up: Callable[[Coordinator], None]) -> None:
    before = set(threading.enumerate())
    opened = tenure.local()
    (io,) = (thread for thread in set(threading.enumerate()) - before if thread.name == "tenure-local")
    give_up(opened)
    eventually(lambda: not io.is_alive(), WITHIN_S, "the I/O thread has ended")
    opened.close()


@pytest.mark.shows("D3")
def test_close_timeout_unblocks_concurrent_close(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.core.shutdown.FLUSH_S", 0.0)
    monkeypatch.setattr("tenure.core.shutdown.CLOSE_GRACE_S", 0.0)
    opened = tenure.local()
    held = opened.acquire("job")
    assert held is not None
    patient = threading.Thread(target=lambda: asyncio.run(opened.aio.close(limit=60)), daemon=True)
    patient.start()
    assert held.lost.wait(WITHIN_S)
    # Block the I/O thread, so that it only sees the second ``close`` after that call has timed out.
    raft_of(opened).dispatcher.post(time.sleep, 0.3)
    opened.close(limit=0.2)
    patient.join(WITHIN_S)
    assert not patient.is_alive()

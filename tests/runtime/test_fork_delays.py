"""A fork waits for the blocks of ``delaying_forks``, and does not stop an event loop while it waits."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tenure.runtime import forks
from tenure.runtime.forks import delaying_forks
from tests.support import eventually

pytestmark = [pytest.mark.shows("S1"), pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")]

FOREVER_S = 3600.0
WITHIN_S = 30.0


@contextmanager
def running_block(lock: threading.Lock, at_most_s: float) -> Iterator[None]:
    """Hold ``lock`` inside a block on another thread, as a C library would."""
    may_end = threading.Event()

    def hold() -> None:
        with delaying_forks(at_most_s), lock:
            may_end.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    try:
        eventually(lock.locked, WITHIN_S, "the block has begun")
        yield
    finally:
        may_end.set()
        thread.join()


def child_inherits(lock: threading.Lock) -> bool:
    if (child := os.fork()) == 0:
        os._exit(lock.locked())
    return os.waitpid(child, 0)[1] != 0


def waiting_fork(pool: ThreadPoolExecutor, lock: threading.Lock) -> Future[bool]:
    def is_waiting() -> bool:
        right_of_way = forks._delays.get().right_of_way
        if is_free := right_of_way.acquire(blocking=False):
            right_of_way.release()
        return not is_free

    fork = pool.submit(child_inherits, lock)
    eventually(lambda: fork.done() or is_waiting(), WITHIN_S, "the fork has begun")
    return fork


def test_fork_waits_for_a_block_and_holds_back_only_those_that_yield() -> None:
    lock = threading.Lock()
    has_begun = threading.Event()

    def yield_to_fork() -> None:
        with delaying_forks(yields=True):
            has_begun.set()

    # An executor accepts no work during a fork.
    later = threading.Thread(target=yield_to_fork)
    with ThreadPoolExecutor(1) as pool:
        with running_block(lock, FOREVER_S):
            fork = waiting_fork(pool, lock)
            later.start()
            with delaying_forks():
                assert not fork.done()
            assert not has_begun.wait(0.05)
        assert not fork.result(WITHIN_S)
    later.join(WITHIN_S)
    assert has_begun.is_set()


def test_fork_stops_waiting_for_a_block_that_exceeds_its_limit() -> None:
    lock = threading.Lock()
    with running_block(lock, 0.01):
        assert child_inherits(lock)


def test_thread_can_fork_inside_its_own_block_and_the_child_can_begin_blocks() -> None:
    with delaying_forks(FOREVER_S):
        if (child := os.fork()) == 0:
            try:
                with running_block(threading.Lock(), FOREVER_S):
                    os._exit(0)
            finally:
                os._exit(1)
    assert os.waitpid(child, 0)[1] == 0

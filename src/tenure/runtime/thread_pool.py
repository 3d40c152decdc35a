"""A pool of daemon threads that start on demand and exit when idle.

The interpreter joins the threads of ``concurrent.futures`` at exit, so a function that never returns would keep the
program alive. Daemon threads avoid that.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from tenure.runtime import logs
from tenure.runtime.threads import DaemonThread, call_user_code

logger = logs.Logger(__name__)

WORKERS_MAX: Final = 256
# The same upper limit as Python's default executor.
EXECUTOR_THREADS: Final = 32
IDLE_S: Final = 5.0

Job = Callable[[], object]


class ThreadPool:
    """A pool of daemon threads. When ``limit`` threads are busy, further jobs are queued.

    Args:
        name: the name of the threads.
        limit: the maximum number of threads.
        user_code: whether the jobs run the application's code, and therefore need its signal mask.
    """

    def __init__(self, name: str, limit: int = WORKERS_MAX, *, user_code: bool = True) -> None:
        self._name = name
        self._limit = limit
        self._user_code = user_code
        self._condition = threading.Condition()
        self._jobs: deque[Job] = deque()
        self._threads: set[DaemonThread] = set()
        self._idle = 0
        self._closed = False

    def submit(self, job: Job, *, first: bool = False) -> None:
        """Run ``job`` on a pool thread. With ``first``, it goes to the front of the queue.

        Raises:
            RuntimeError: the pool is closed, or no thread could be started. The job will not run.
        """
        with self._condition:
            if self._closed:
                raise RuntimeError(f"the pool {self._name} is closed")
            self._jobs.insert(0 if first else len(self._jobs), job)
            if self._idle >= len(self._jobs):
                self._condition.notify()
            elif len(self._threads) < self._limit:
                self._add_thread(job)

    def change_limit(self, by: int) -> None:
        """Allow more threads, or fewer. A surplus thread exits when it finds the queue empty."""
        with self._condition:
            self._limit += by
            if len(self._jobs) > self._idle and len(self._threads) < self._limit:
                self._add_thread(self._jobs[0])

    def _add_thread(self, job: Job) -> None:
        thread = DaemonThread(self._name, self._run)
        self._threads.add(thread)
        try:
            thread.start()
        except RuntimeError:
            self._threads.discard(thread)
            if not self._threads:
                self._jobs.remove(job)
                raise

    def _run(self) -> None:
        while (job := self._next()) is not None:
            try:
                if self._user_code:
                    call_user_code(job)
                else:
                    job()
            except BaseException:
                logger.exception("worker.task_failed pool=%s", self._name)
            # Drop the reference, so that the job's objects are not kept alive while the thread is idle.
            del job

    def _next(self) -> Job | None:
        with self._condition:
            while not self._jobs:
                if self._closed or len(self._threads) > self._limit:
                    break
                self._idle += 1
                notified = self._condition.wait(IDLE_S)
                self._idle -= 1
                if not notified and not self._jobs:
                    break
            else:
                return self._jobs.popleft()
            self._threads.discard(threading.current_thread())
            self._condition.notify_all()
            return None

    def close(self, timeout_s: float) -> bool:
        """Reject new jobs, and let the threads exit once the queue is empty.

        Returns whether all threads exited within ``timeout_s`` seconds.
        """
        with self._condition:
            self._closed = True
            self._condition.notify_all()
            threads = self._threads - {threading.current_thread()}
            ended = self._condition.wait_for(lambda: not self._threads & threads, timeout_s)
        if ended:
            for thread in threads:
                thread.join()
        return ended


class DaemonExecutor(concurrent.futures.ThreadPoolExecutor):
    """A default executor for an event loop, in which a few stuck calls block neither other calls nor process exit.

    It subclasses ``ThreadPoolExecutor`` only because asyncio requires that.
    """

    def __init__(self, name: str, limit: int = EXECUTOR_THREADS) -> None:
        super().__init__()
        self._pool = ThreadPool(name, limit)

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> concurrent.futures.Future[Any]:
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        self._pool.submit(run)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._pool.close(1.0 if wait else 0.0)


async def run_in_pool(workers: ThreadPool, job: Job, on_cancel: Job | None = None) -> bool:
    """Run ``job`` on a pool thread and wait for it to finish. ``job`` must not raise.

    Args:
        on_cancel: called if this task is cancelled while the job is running. If it raises, the wait ends with that
            exception, and the job goes on by itself.

    Returns:
        True if this task was cancelled while the job was running. The caller must then propagate the cancellation.

    Raises:
        CancelledError: the task was cancelled before the job started, so the job will not run.
        RuntimeError: see ``ThreadPool.submit``.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    # Acquired by either the thread that starts the job or the task that cancels it, whichever comes first.
    claim = threading.Lock()

    def run() -> None:
        if claim.acquire(blocking=False):
            try:
                job()
            finally:
                # If nobody waits any longer, the loop may be closed.
                with contextlib.suppress(RuntimeError):
                    loop.call_soon_threadsafe(done.set_result, None)

    workers.submit(run)
    cancelled = False
    while not done.done():
        try:
            await asyncio.wait({done})
        except asyncio.CancelledError:
            if claim.acquire(blocking=False):
                raise
            cancelled = True
            if on_cancel is not None:
                on_cancel()
    return cancelled

"""Runs blocking disk operations in a background thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from tenure.cluster.platform.ports import Env, File, SyncThread

STOP_WAIT_S: Final = 5.0

Done = Callable[[BaseException | None], None]


class DiskThread:
    """Runs disk operations in order.

    After ``stop``, no more operations run and no ``done`` callback is called, so the owner can safely close the files.
    """

    def __init__(self, env: Env) -> None:
        self._env = env
        self._running = threading.Lock()
        self._stopped = False
        self._sync_thread: SyncThread | None = None

    def submit(self, work: Callable[[], object], done: Done) -> None:
        """Run ``work`` in the disk thread, then call ``done`` on the event loop with its exception or None."""

        def run() -> None:
            with self._running:
                if not self._stopped:
                    work()

        def report(error: BaseException | None) -> None:
            if not self._stopped:
                done(error)

        self._env.on_disk_thread(run, report)

    def write(self, file: File, data: bytes, offset: int, done: Done) -> None:
        """Write and sync data. See ``ports.SyncThread``.

        The write may overtake operations queued with ``submit``, so that a commit does not wait for a snapshot.
        """
        if self._stopped:
            return
        thread = self._sync_thread = self._sync_thread or self._env.start_sync_thread()
        if thread is not None:
            thread.write(file, data, offset, done)
            return

        def work() -> None:
            file.pwrite(data, offset)
            file.datasync()

        self.submit(work, done)

    def stop(self) -> bool:
        """Stop running operations, and wait up to ``STOP_WAIT_S`` for the current one.

        Returns False if the disk has stalled. The caller must then leave the files open.
        """
        idle = self._running.acquire(timeout=STOP_WAIT_S)
        self._stopped = True
        if idle:
            self._running.release()
        thread = self._sync_thread
        if thread is not None and not thread.stop(STOP_WAIT_S if idle else 0.0):
            return False
        self._sync_thread = None
        return idle

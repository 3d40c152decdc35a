"""Runs slow disk calls on the env's disk thread until it is stopped."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from tenure.cluster.platform.ports import Env, File, SyncThread

STOP_WAIT_S: Final = 5.0

Done = Callable[[BaseException | None], None]


class DiskThread:
    """Runs calls one after the other. After ``stop`` none runs and no ``done`` is called, so the owner may close the files itself."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._running = threading.Lock()
        self._stopped = False
        self._sync_thread: SyncThread | None = None

    def submit(self, work: Callable[[], object], done: Done) -> None:
        """Run ``work`` on the disk thread. Then call ``done`` on the loop with its error or None."""

        def run() -> None:
            with self._running:
                if not self._stopped:
                    work()

        def report(error: BaseException | None) -> None:
            if not self._stopped:
                done(error)

        self._env.on_disk_thread(run, report)

    def write(self, file: File, data: bytes, offset: int, done: Done) -> None:
        """See ``ports.SyncThread``. It may overtake the calls of ``submit``, so a commit does not queue behind a snapshot."""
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
        """Start no more calls, and wait ``STOP_WAIT_S`` for the current one. Returns False if the disk hangs: leave the files alone."""
        waited = self._running.acquire(timeout=STOP_WAIT_S)
        self._stopped = True
        if waited:
            self._running.release()
        thread = self._sync_thread
        if thread is not None and not thread.stop(STOP_WAIT_S if waited else 0.0):
            return False
        self._sync_thread = None
        return waited

"""Releases a dead process's leases as soon as another process on the same machine notices its death.

The process that notices is called the witness. ``docs/guarantees.md`` explains when this is safe.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Callable
from typing import Final

from tenure.runtime import logs
from tenure.runtime.call_loop import LoopListener
from tenure.runtime.errors import ProtocolError
from tenure.runtime.processes import ProcessMonitor
from tenure.runtime.thread_pool import ThreadPool
from tenure.stores.holding import Holding
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import NAMES
from tenure.stores.rules.requests import Rule

logger = logs.Logger(__name__)

# How long to keep retrying the release of a dead process's leases. After that, they are left to expire.
REPORT_S: Final = 60.0


def release_dead_leases(rules: LeaseRules, client: str) -> Rule[None]:
    """Release all leases of a dead client. This scans every name, because leases are not indexed by client."""
    cursor = None
    leases = 0
    wanted = client.encode()
    while True:
        page, cursor = yield from rules.documents.scan(NAMES, cursor)
        for key, seen in page.items():
            if wanted in (seen.value or b""):
                with contextlib.suppress(ProtocolError):
                    leases += yield from rules.client_ended(key.removeprefix(NAMES), client)
        if cursor is None:
            break
    if leases:
        logger.info("client.process_ended client=%s leases=%d", client, leases)


class StoreWitness(LoopListener):
    """Monitors the other processes on this machine that use the same store and namespace.

    It can be created on any thread.
    """

    def __init__(self, holding: Holding) -> None:
        self._holding = holding
        self._loop = loop = holding.loop
        self._id = loop.entropy(16)
        self._threads = ThreadPool("tenure-witness", 1, user_code=False)
        self._process_monitor: ProcessMonitor | None = None
        holding.client = self._id.hex()
        holding.on_first_use = self._register
        loop.post(self._start_monitoring)

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> object:
        return self._loop.call_later(delay_s, fn, *args)

    def on_work_thread(self, work: Callable[[], object], done: Callable[[BaseException | None], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception as error:
                self._loop.post(done, error)
            else:
                self._loop.post(done, None)

        try:
            self._threads.submit(run)
        except RuntimeError as error:
            self._loop.post(done, error)

    def stopping(self) -> None:
        if self._process_monitor is not None:
            if not self._holding.unreleased:
                # This process holds no leases, so unregister it. Otherwise the other processes would scan the store for
                # its leases when it exits.
                self._process_monitor.unregister(self._id)
            self._process_monitor.close()
        self._threads.close(0.0)

    def _start_monitoring(self) -> None:
        if not self._loop.stopped:
            # A process can only release leases in its own store, so group the processes by store and namespace.
            group_id = hashlib.sha256(self._loop.target.location.encode(errors="replace")).hexdigest()[:32]
            self._process_monitor = ProcessMonitor(self, f"tenure-{group_id}", self._died)

    def _register(self) -> None:
        if self._process_monitor is not None:
            self._process_monitor.register(self._id)

    def _died(self, clients: list[bytes]) -> None:
        holding = self._holding
        for client in clients:
            rule = functools.partial(lambda client, _: release_dead_leases(holding.rules, client), client.hex())
            task = holding.spawn("release the leases of a dead process", rule, self._loop.clock() + REPORT_S)
            task.background = True

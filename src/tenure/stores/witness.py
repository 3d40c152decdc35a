"""Frees the names of a process that has died, when another process of its machine sees that. ``docs/guarantees.md`` has the rule."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import logging
from collections.abc import Callable
from typing import Final

from tenure.core.errors import ProtocolError
from tenure.core.runtime.call_loop import LoopListener
from tenure.core.runtime.processes import Neighbours
from tenure.core.runtime.thread_pool import ThreadPool
from tenure.stores.holding import Holding
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import NAMES
from tenure.stores.rules.requests import Rule

logger = logging.getLogger(__name__)

# If the store cannot be reached for so long, the leases expire by themselves.
REPORT_S: Final = 60.0


def free_names(rules: LeaseRules, client: str) -> Rule[None]:
    """Release every lease of a dead client. No index leads to them, so this scans the names once."""
    cursor, leases, wanted = None, 0, client.encode()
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
    """Meets the other processes of this machine that use the same store and namespace. Create it on any thread."""

    def __init__(self, holding: Holding) -> None:
        self._holding = holding
        self._loop = loop = holding.loop
        self._id = loop.entropy(16)
        self._threads = ThreadPool("tenure-witness", 1)
        self._neighbours: Neighbours | None = None
        holding.client, holding.on_first_use = self._id.hex(), self._register
        loop.post(self._meet)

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
        if self._neighbours is not None:
            if not self._holding.unreleased:
                # This spares the others a scan when the process exits.
                self._neighbours.unregister(self._id)
            self._neighbours.close()
        self._threads.close(0.0)

    def _meet(self) -> None:
        if not self._loop.stopped:
            # The witness searches its own store, so only the users of one store may meet.
            place = hashlib.sha256(self._loop.target.location.encode(errors="replace")).hexdigest()[:32]
            self._neighbours = Neighbours(self, f"tenure-{place}", self._died)

    def _register(self) -> None:
        if self._neighbours is not None:
            self._neighbours.register(self._id)

    def _died(self, clients: list[bytes]) -> None:
        holding = self._holding
        for client in clients:
            rule = functools.partial(lambda client, _: free_names(holding.rules, client), client.hex())
            holding.spawn("free the names of a dead process", rule, self._loop.clock() + REPORT_S).background = True

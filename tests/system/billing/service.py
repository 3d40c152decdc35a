"""A fake payment service that records every charge. It is independent of tenure, so it can verify a run."""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer


class Payments(ThreadingTCPServer):
    """Responds to ``POST /EFFECT/TENANT/CUSTOMER/WORKER/KEY`` with the number of the charge or receipt.

    Args:
        unanswered: the fraction of calls that take effect but get no response.

    Attributes:
        charges, receipts: the count per customer.
        charged_at: the time of each charge.
        repeats: the number of calls that were deduplicated by their idempotency key.
        last_caller: maps each tenant to the worker that made its latest call.
        takeovers: pairs of the time of a kill and the time of the first repeat of one of that worker's calls.
        down: while set, calls have no effect and get no response. ``dropped`` lists their tenants.
        limiting: while set, calls get HTTP 429, every other one with ``Retry-After``. ``refused`` lists their tenants.
        hangs_next: a predicate on the tenant. The next new charge that matches hangs until ``hang_ends`` is set, and
            its customer is added to ``hung``.
    """

    request_queue_size = 1024
    daemon_threads = True

    def __init__(self, knows_keys: bool, latency_s: float, unanswered: float, seed: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.latency_s, self.unanswered, self.chance = latency_s, unanswered, random.Random(seed)
        self.charges: Counter[int] = Counter()
        self.receipts: Counter[int] = Counter()
        self.charges_by_worker: Counter[int] = Counter()
        self.charged_at: list[float] = []
        self.repeats = 0
        self.last_caller: dict[int, int] = {}
        self.called_at: dict[int, float] = {}
        self.killed_at: dict[int, float] = {}
        self.takeovers: list[tuple[float, float]] = []
        self.down = False
        self.dropped: list[int] = []
        self.limiting = False
        self.refused: list[int] = []
        self.hangs_next: Callable[[int], bool] | None = None
        self.hang_ends = threading.Event()
        self.hung: list[int] = []
        self._knows_keys = knows_keys
        self._keys: dict[str, int] = {}
        self._callers: dict[tuple[str, int], int] = {}
        self._number = 0
        self._lock = threading.Lock()

    @contextmanager
    def serving(self) -> Iterator[Payments]:
        with self:
            threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield self
            finally:
                self.shutdown()

    def hang_if_asked(self, tenant: int, customer: int) -> None:
        with self._lock:
            if self.hangs_next is None or customer in self.charges or not self.hangs_next(tenant):
                return
            self.hangs_next = None
            self.hung.append(customer)
        self.hang_ends.wait()

    def book(self, effect: str, tenant: int, customer: int, worker: int, key: str) -> int:
        with self._lock:
            before, now = self._callers.get((effect, customer), worker), time.monotonic()
            if before != worker and (killed_at := self.killed_at.pop(before, None)):
                self.takeovers.append((killed_at, now))
            self._callers[effect, customer] = worker
            self.last_caller[tenant], self.called_at[worker] = worker, now
            if self._knows_keys and key in self._keys:
                self.repeats += 1
                return self._keys[key]
            if effect == "charge":
                self.charges[customer] += 1
                self.charges_by_worker[worker] += 1
                self.charged_at.append(now)
            else:
                self.receipts[customer] += 1
            self._number += 1
            self._keys[key] = self._number
            return self._number


class _Handler(StreamRequestHandler):
    """A minimal HTTP/1.1 handler, because ``http.server`` would use more CPU than the libraries being measured."""

    server: Payments

    def handle(self) -> None:
        # A client may be killed at any moment.
        with suppress(ConnectionError):
            for line in self.rfile:
                if line.startswith(b"POST ") and not self._answer(line.split()[1].decode()):
                    return

    def _answer(self, path: str) -> bool:
        _, effect, tenant, customer, worker, key = path.split("/")
        if self.server.down:
            self.server.dropped.append(int(tenant))
            return False
        if self.server.limiting:
            self.server.refused.append(int(tenant))
            header = b"Retry-After: 1\r\n" if len(self.server.refused) % 2 else b""
            self.wfile.write(b"HTTP/1.1 429 Too Many Requests\r\n%sContent-Length: 0\r\n\r\n" % header)
            return True
        self.server.hang_if_asked(int(tenant), int(customer))
        self._travel()
        answer = b"%d" % self.server.book(effect, int(tenant), int(customer), int(worker), key)
        self._travel()
        if self.server.chance.random() < self.server.unanswered:
            return False
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(answer), answer))
        return True

    def _travel(self) -> None:
        if self.server.latency_s:
            time.sleep(self.server.latency_s / 2)

"""The payment service. It keeps the books by which a run is judged, and knows nothing of tenure."""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# This share of the calls is charged, but gets no answer.
UNANSWERED = 0.003


class Payments(ThreadingHTTPServer):
    """Answers ``POST /TENANT/CUSTOMER/PID/KEY`` with the number of the charge.

    Attributes:
        charges: how often each customer was charged.
        repeats: the calls that a known key has made harmless.
        last_caller: by tenant, the process that called last.
        takeovers: seconds from a kill to the next call for a tenant of the killed process. Other faults in between count too.
    """

    request_queue_size = 128

    def __init__(self, knows_keys: bool, latency_s: float, seed: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.latency_s, self.chance = latency_s, random.Random(seed)
        self.charges: Counter[int] = Counter()
        self.repeats = 0
        self.last_caller: dict[int, int] = {}
        self.called_at: dict[int, float] = {}
        self.killed_at: dict[int, float] = {}
        self.takeovers: list[float] = []
        self._knows_keys = knows_keys
        self._keys: dict[str, int] = {}
        self._number = 0
        self._lock = threading.Lock()

    def charge(self, tenant: int, customer: int, pid: int, key: str) -> int:
        with self._lock:
            before, now = self.last_caller.get(tenant, pid), time.monotonic()
            if before != pid and (killed_at := self.killed_at.get(before)):
                self.takeovers.append(now - killed_at)
            self.last_caller[tenant], self.called_at[pid] = pid, now
            if self._knows_keys and key in self._keys:
                self.repeats += 1
            else:
                self.charges[customer] += 1
                self._number += 1
                self._keys[key] = self._number
            return self._keys[key]


class _Handler(BaseHTTPRequestHandler):
    server: Payments

    def handle(self) -> None:
        # Callers are killed.
        with suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        _, tenant, customer, pid, key = self.path.split("/")
        time.sleep(self.server.latency_s / 2)
        answer = str(self.server.charge(int(tenant), int(customer), int(pid), key)).encode()
        time.sleep(self.server.latency_s / 2)
        if self.server.chance.random() >= UNANSWERED:
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(answer), answer))

    def log_message(self, format: str, *args: object) -> None:
        """Keep the progress bar clean."""

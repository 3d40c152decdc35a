"""The parts of the application that do not depend on the job library: settings, database and payment client."""

from __future__ import annotations

import importlib
import logging
import os
import queue
import signal
import threading
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Any

import psycopg

from tests.system.billing.cut_off import Network

# The number of calls that one worker makes concurrently.
CONCURRENCY = 4
# A worker's threads share this many database connections, because the server does not allow one per thread.
CONNECTIONS = 8
_mine = threading.local()
_free = threading.Semaphore(CONNECTIONS)
_idle: queue.SimpleQueue[psycopg.Connection[Any]] = queue.SimpleQueue()


class TooManyRequests(Exception):
    """The service responded with HTTP 429."""

    def __init__(self, retry_after: str | None) -> None:
        super().__init__(f"Retry-After: {retry_after}")
        self.retry_after = retry_after


@dataclass(frozen=True)
class Shop:
    """The application's settings and services for one worker.

    Attributes:
        program: the module whose ``work`` function the worker runs.
        connect: the address of the job library's backend.
        port: the port of the payment service.
        place: the worker's index, which its replacements inherit.
        serial: a number that is unique to each process.
        billing_only: skip the two jobs that update the same row.
        call_timeout: the timeout in seconds for a call to the service, or None for no timeout.
    """

    program: str
    connect: str
    port: int
    keys: bool
    lease: int
    database: str = ""
    billing_only: bool = False
    concurrency: int = CONCURRENCY
    call_timeout: float | None = 30
    release: int = 1
    place: int = 0
    serial: int = 0

    def work(self, log: str) -> None:
        """Run the worker until SIGTERM. SIGUSR1 cuts it off from the network for twice the lease time."""
        with open(log, "a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        logging.basicConfig(level=logging.WARNING, format=f"%(asctime)s {self.serial} %(message)s")
        network = Network(spared=self.port)
        signal.signal(signal.SIGUSR1, lambda number, frame: network.cut(2 * self.lease))
        importlib.import_module(self.program).work(self)

    def sql(self, statement: str, *values: object) -> list[Any]:
        """Run a statement and return the first column. It autocommits, so that a frozen worker holds no row locks."""
        with _free:
            try:
                database = _idle.get_nowait()
            except queue.Empty:
                database = psycopg.connect(self.database, autocommit=True)
            try:
                cursor = database.execute(statement, values)
                return [row[0] for row in cursor] if cursor.description else []
            finally:
                if not database.closed:
                    _idle.put(database)

    def customers(self, tenant: int, after: int | None) -> list[int]:
        return self.sql(
            "SELECT id FROM customers WHERE tenant = %s AND id > %s AND NOT gone ORDER BY id LIMIT 1000",
            tenant,
            after or 0,
        )

    def post(self, effect: str, tenant: int, customer: int, key: str) -> int:
        """Request a ``charge`` or a ``receipt`` from the service, and return its number."""
        if not hasattr(_mine, "service"):
            _mine.service = HTTPConnection("127.0.0.1", self.port, timeout=self.call_timeout)
        try:
            _mine.service.request("POST", f"/{effect}/{tenant}/{customer}/{self.serial}/{key}")
            response = _mine.service.getresponse()
            body = response.read()
        except OSError:
            _mine.service.close()
            raise
        if response.status == HTTPStatus.TOO_MANY_REQUESTS:
            raise TooManyRequests(response.getheader("Retry-After"))
        return int(body)

    def invoice(self, charge: int, customer: int) -> None:
        self.sql("INSERT INTO invoices VALUES (%s, %s, %s) ON CONFLICT DO NOTHING", charge, customer, self.release)

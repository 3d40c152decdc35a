"""Submits orders, as a web application would."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import closing
from typing import Any

import psycopg

import tenure
from tenure.jobs import Job
from tests.system.billing.service import Payments
from tests.system.unattended.application import NightlyShop, declare

# Pause while this many orders are uncharged, so that the backlog stays bounded on a slow machine.
BACKLOG = 50
ROLLBACK_EVERY = 5


class _Checkout:
    """Submits an order. If the shop has a database, the order is saved in the same transaction, which may roll back."""

    def __init__(self, job: Job, database: str) -> None:
        self._job, self._database = job, database
        self._connection: psycopg.Connection[Any] | None = None

    def submit(self, order: int, roll_back: bool) -> None:
        if not self._database:
            self._job.submit(f"order-{order}", order)
            return
        if self._connection is None or self._connection.closed:
            self._connection = psycopg.connect(self._database, autocommit=True)
            self._connection.execute("CREATE TABLE IF NOT EXISTS orders (id int PRIMARY KEY)")
        with self._connection.transaction(force_rollback=roll_back):
            self._connection.execute("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", (order,))
            self._job.submit(f"order-{order}", order, connection=self._connection)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()


class Submitter:
    """Submits consecutively numbered orders from a thread, and retries each submit until it is confirmed.

    Attributes:
        newest: the number of the last order that it has started to submit.
    """

    def __init__(self, shop: NightlyShop, service: Payments, rate: float) -> None:
        self._shop, self._service, self._rate = shop, service, rate
        self.newest = 0
        self._unconfirmed: deque[int] = deque()
        self._uncharged: set[int] = set()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.taking_orders = True

    @property
    def idle(self) -> bool:
        return not self._unconfirmed

    def rolls_back(self, order: int) -> bool:
        return bool(self._shop.database) and order % ROLLBACK_EVERY == 0

    def start(self) -> None:
        """Start submitting through a new coordinator, which knows nothing about the store, as after a restart."""
        self._stopping.clear()
        self._thread = threading.Thread(target=self._submit, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def submit_all_again(self) -> None:
        """Resubmit all orders, as an application should when its store may have lost writes."""
        self._unconfirmed.extend(range(self.newest, 0, -1))

    def _submit(self) -> None:
        with (
            tenure.connect(self._shop.connect, wait=False) as coordinator,
            closing(_Checkout(declare(coordinator, self._shop)["orders"], self._shop.database)) as checkout,
        ):
            while not self._stopping.wait(1 / self._rate if self.idle else 0):
                if self.idle:
                    self._take_order()
                if not self.idle:
                    try:
                        checkout.submit(self._unconfirmed[0], self.rolls_back(self._unconfirmed[0]))
                    except (tenure.Unavailable, tenure.Indeterminate, psycopg.OperationalError):
                        self._stopping.wait(0.1)
                    else:
                        self._unconfirmed.popleft()

    def _take_order(self) -> None:
        charges = self._service.charges
        self._uncharged = {order for order in self._uncharged if order not in charges and not self.rolls_back(order)}
        if self.taking_orders and len(self._uncharged) < BACKLOG:
            self._unconfirmed.append(self.newest + 1)
            self._uncharged.add(self.newest + 1)
            self.newest += 1

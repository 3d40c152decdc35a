"""Submits orders, as a web application would."""

from __future__ import annotations

import threading
from collections import deque

import tenure
from bench.billing.service import Payments
from bench.unattended.application import NightlyShop, declare

# It waits while this many orders have not been charged, so that a slow machine builds up no endless backlog.
BACKLOG = 50


class Submitter:
    """Submits the orders 1, 2, 3 and so on from a thread, and repeats a submit until it is confirmed.

    Attributes:
        newest: the number of the last order that it has begun to submit.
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

    def start(self) -> None:
        """Connect anew, so that nothing is remembered about the store, as after a restart of the process."""
        self._stopping.clear()
        self._thread = threading.Thread(target=self._submit, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def submit_all_again(self) -> None:
        """What an application does after its store may have lost writes."""
        self._unconfirmed.extend(range(self.newest, 0, -1))

    def _submit(self) -> None:
        with tenure.connect(self._shop.connect, wait=False) as coordinator:
            _, orders = declare(coordinator, self._shop)
            while not self._stopping.wait(1 / self._rate if self.idle else 0):
                if self.idle:
                    self._take_order()
                if not self.idle:
                    try:
                        orders.submit(f"order-{self._unconfirmed[0]}", self._unconfirmed[0])
                    except (tenure.Unavailable, tenure.Indeterminate):
                        self._stopping.wait(0.1)
                    else:
                        self._unconfirmed.popleft()

    def _take_order(self) -> None:
        self._uncharged = {order for order in self._uncharged if order not in self._service.charges}
        if self.taking_orders and len(self._uncharged) < BACKLOG:
            self._unconfirmed.append(self.newest + 1)
            self._uncharged.add(self.newest + 1)
            self.newest += 1

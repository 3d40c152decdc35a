"""One replica of the application: ``python shop.py NAME RELEASE JOURNAL``, with its backend in ``TENURE_*`` variables.

Both releases run this file, so it may use only the public API that the earlier one has. It appends a line to the
journal for each piece of work. See ``journal.Entry`` for the fields.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from typing import Any, Final

import psycopg

import tenure
from tenure.strategic import RankedStrategy

REPLICAS: Final = ("a", "b", "c")
TENANTS: Final = tuple(f"tenant-{number}" for number in range(6))
PRICE: Final = Decimal("9.90")
LEASE_S: Final = 10
# The work takes most of the time, so that two holders would overlap at once.
WORK_S: Final = 0.2
PAUSE_S: Final = 0.05


class Shop:
    def __init__(self, replica: str, release: str, journal: str) -> None:
        self._replica = replica
        self._release = release
        self._journal = os.open(journal, os.O_WRONLY | os.O_APPEND)
        self._url = os.environ.get("TENURE_CONNECT", "")
        # Each process has a new name, like a pod of a Deployment. A replica that crashed twice would back off.
        node_id = f"{replica}-{os.getpid()}"
        self._coordinator = tenure.connect(node_id=node_id) if self._url else tenure.join(node_id=node_id)
        self._orders = tenure.job(self._coordinator, "orders", lease_time=LEASE_S)(self._fulfill)

    def note(self, kind: str, subject: object, value: object = "", began: float | None = None) -> None:
        now = time.monotonic()
        fields = [kind, str(subject), value, self._replica, self._release, os.getpid(), began or now, now]
        os.write(self._journal, json.dumps(fields).encode() + b"\n")

    def _work_alone(self, kind: str, subject: str, token: int) -> None:
        began = time.monotonic()
        time.sleep(WORK_S)
        self.note(kind, subject, token, began)

    def _consume(self) -> None:
        self._work_alone("leader", "consumer", tenure.assert_leader().token)

    def _aggregate(self, tenant: str) -> None:
        self._work_alone("tenant", tenant, tenure.assert_leader().token)

    def _restock(self) -> None:
        with tenure.Lock(self._coordinator, "stock", lease_time=LEASE_S, wait_time=None) as lease:
            self._work_alone("lock", "stock", lease.token)

    def _refresh_prices(self, due: datetime) -> None:
        self.note("schedule", due.isoformat())

    def _fulfill(self, run: tenure.jobs.Run, price: Decimal) -> None:
        def charge(key: str) -> dict[str, Any]:
            self.note("charge", run.id, key)
            return {"amount": price, "release": self._release}

        def ship(key: str) -> None:
            if receipt["amount"] != PRICE:
                self.note("misread", run.id, repr(receipt))
            self.note("ship", run.id, key)

        receipt = run.step("charge", charge, key_ttl=3600)
        run.step("ship", ship, key_ttl=3600)

    def _hand_over(self, run: tenure.jobs.Run) -> None:
        """Begin in the release that the id names, and end in the other. Any other attempt fails and is retried."""
        first = run.id.partition("-")[0]

        def only_if(is_turn: bool, step: str, key: str) -> str:
            if not is_turn:
                raise tenure.NotDone("this step is for the other release")
            self.note(step, run.id, key)
            return self._release

        began_in = run.step("charge", lambda key: only_if(self._release == first, "charge", key), key_ttl=3600)
        run.step("ship", lambda key: only_if(self._release != began_in, "ship", key), key_ttl=3600)

    def _place_order(self) -> None:
        # All replicas submit the same ids, and only the first submission of each counts.
        order = int(time.time())
        if self._url.startswith("postgresql:"):
            with psycopg.connect(self._url) as database:
                self._orders.submit(order, PRICE, connection=database)
        else:
            self._orders.submit(order, PRICE)
        self.note("order", order)

    def _fail(self) -> None:
        raise RuntimeError(f"broken on purpose in process {os.getpid()}")

    def _own_loop(self, name: str, function: Callable[[], None], pause_s: float) -> Any:
        """Return a leader for which only this replica competes."""
        return tenure.leader(self._coordinator, f"{name}-{self._replica}", pause=pause_s)(function)

    def serve(self) -> None:
        coordinator = self._coordinator
        ranked = tenure.leader(
            coordinator,
            "consumer",
            pause=PAUSE_S,
            strategy=RankedStrategy(),
            rank=REPLICAS.index(self._replica),
            preempt_after=1,
        )
        handovers = tenure.job(coordinator, "handovers", lease_time=LEASE_S, backoff=(0.1, 0.3), max_attempts=1000)
        tenure.serve(
            coordinator,
            ranked(self._consume),
            tenure.Supervisor(coordinator, lambda: TENANTS, self._aggregate, name="tenants", pause=PAUSE_S),
            tenure.scheduled(coordinator, "prices", every=1, lease_time=LEASE_S)(self._refresh_prices),
            self._orders,
            handovers(self._hand_over),
            self._own_loop("restock", self._restock, WORK_S),
            self._own_loop("checkout", self._place_order, 1),
            self._own_loop("broken", self._fail, 1),
        )


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(message)s")
    logging.root.handlers[0].addFilter(lambda record: "name=broken-" not in record.getMessage())
    Shop(*sys.argv[1:]).serve()

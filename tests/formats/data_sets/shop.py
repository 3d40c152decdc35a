"""The application whose data is in the data sets. A release runs it to write them, and today's code continues its work.

The data sets contain this module's name as part of the enum's, and the names of the jobs and their steps.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from typing import Any, Final
from uuid import UUID

import tenure

ORDER: Final = {
    "price": Decimal("9.90"),
    "customer": UUID(int=17),
    "day": date(2020, 5, 31),
    "placed": datetime(2020, 5, 31, 23, 59, tzinfo=timezone.utc),
    "items": ["käse", 2, 0.5, True, None],
}
METADATA: Final = {"region": "eu"}
ERROR: Final = "broken on purpose"
DOUBT_AFTER_S: Final = 0.5
MIGRATION: Final = "0001-create-orders"


class Plan(enum.Enum):
    PRO = "pro"


def receipt_for(order: object) -> object:
    """A Raft group drops the values of a finished run if they are large, so this does not repeat all of ``ORDER``."""
    return order if isinstance(order, Plan) else Decimal("9.90")


class Shop:
    """Declares the jobs, without starting them.

    Args:
        trouble: called with the run's id and a point in it, where it may raise or block.

    Attributes:
        calls: the run's id, the step and the idempotency key of each call that a step has made.
        shipped: the argument and the result of the first step, as each run that got to its end saw them.
        dues: the times for which each schedule has run.
    """

    def __init__(
        self,
        coordinator: tenure.Coordinator,
        lease_s: float,
        trouble: Callable[[str, str], None] = lambda run, point: None,
    ) -> None:
        self._trouble = trouble
        self.calls: list[list[str]] = []
        self.shipped: dict[str, tuple[object, object]] = {}
        self.dues: dict[str, list[str]] = {"prices": [], "yearly": [], "paused": []}
        job = partial(tenure.job, coordinator, lease_time=lease_s, retention=timedelta(days=3650))
        self.orders = job("orders")(self._fulfill)
        self.exports = job("exports")(self._fulfill)
        scheduled = partial(tenure.scheduled, coordinator, lease_time=lease_s)
        self.schedules = [
            scheduled("prices", every=1)(self._noting("prices")),
            scheduled("yearly", cron="0 0 1 1 *", catch_up="all")(self._noting("yearly")),
            scheduled("paused", cron="0 3 * * *")(self._noting("paused")),
        ]

    def _noting(self, name: str) -> Callable[[datetime], None]:
        return lambda due: self.dues[name].append(due.isoformat())

    def _fulfill(self, run: tenure.jobs.Run, order: object) -> None:
        def call(step: str, key: str) -> Any:
            self.calls.append([run.id, step, key])
            self._trouble(run.id, f"in {step}")
            return receipt_for(order) if step == "charge" else None

        receipt = run.step("charge", partial(call, "charge"), key_ttl=math.inf)
        self._trouble(run.id, "between")
        # Redis refuses a step without a key, so it takes an expired key to put a run in doubt on every backend.
        run.step("ship", partial(call, "ship"), key_ttl=DOUBT_AFTER_S if run.id == "in_doubt" else math.inf)
        self.shipped[run.id] = (order, receipt)

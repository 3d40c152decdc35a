"""Everything outside tenure: the shop's invoices, and the service that charges or mails them."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, NamedTuple

from tests.simulation.jobs.processes import START, Timeline

logger = logging.getLogger("billing")

HOUR = 3600.0
DAY = 24 * HOUR
KEY_MEMORY_MAX_S = 3 * DAY
LATENCY_S = 0.05


def moment(time: float) -> datetime:
    return datetime.fromtimestamp(START + time, timezone.utc)


class Outage(Exception):
    """The service or the database is down."""


class RateLimitError(Outage):
    """The service has refused the call."""


class CardError(Exception):
    code = "card_declined"


@dataclass
class Invoice:
    """One invoice. ``paid`` is the shop's column, and ``payment`` is the truth.

    Attributes:
        payable_since: the first scheduled time after this must charge it, unless its card is ``declined``.
        payment: the key of the charge, unless there was none or it was returned.
    """

    id: Any
    payable_since: float
    declined: bool = False
    was_declined: bool = False
    paid: bool = False
    payment: str | None = None
    charged_at: float = 0.0


class _Answer(NamedTuple):
    at: float
    declined: bool


class Shop:
    """The application's surroundings.

    Attributes:
        conditions: how many events currently cause each condition, such as ``"service down"``.
        on_call: called just before and after the service acts, so that a fault can strike there.
        on_stale_decline: called when a valid card is declined, because its key was used with the previous card.
        empty_loops: the ids and times of the loops for which the query has wrongly returned nothing.
        had_items: by the time of each loop, whether its query last returned anything.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._key_memory_s = timeline.random.choice((DAY, KEY_MEMORY_MAX_S))
        self._answers: dict[str, _Answer] = {}
        self.invoices: dict[Any, Invoice] = {}
        self.conditions: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.on_call: Callable[[], object] = lambda: None
        self.on_stale_decline: Callable[[Invoice], object] = lambda invoice: None
        self.empty_loops: dict[str, datetime] = {}
        self.had_items: dict[datetime, bool] = {}

    def note(self, what: str, detail: object = "") -> None:
        self.counts[what] += 1
        logger.info("%s %s %s", moment(self._timeline.now), what, detail)

    def issue(self, id: object = None) -> Invoice:
        invoice = Invoice(id or len(self.invoices) + 1, self._timeline.now)
        self.invoices[invoice.id] = invoice
        return invoice

    def outstanding(self) -> list[Invoice]:
        return [each for each in self.invoices.values() if each.payment is None]

    # The database.

    def check(self, part: str) -> None:
        if self.conditions[f"{part} down"]:
            raise Outage(f"the {part} is down")

    def filtered(self, run: Any, after: object, page: list[Any]) -> list[Any]:
        """Return what the job's query returns, given its correct result. A loop gets all of its items, or none."""
        self.check("database")
        if after is None:
            if self.conditions["empty query"]:
                self.empty_loops[run.id] = run.due
                page = []
            self.had_items[run.due] = bool(page)
        return page

    def unpaid(self, above: int) -> list[int]:
        return [id for id, invoice in self.invoices.items() if not invoice.paid and id > above]

    def mark_paid(self, id: int) -> None:
        self.check("database")
        self.invoices[id].paid = True

    # The service.

    async def call(self, id: object, key: str | None) -> None:
        """Charge an invoice. Like Stripe, repeat the first answer to a key, even a decline. A mail has no key."""
        draw = self._timeline.random
        self.on_call()
        await asyncio.sleep(LATENCY_S)
        if self.conditions["service down"] and draw.random() < 0.9:
            raise RateLimitError if draw.random() < 0.5 else Outage("the request was lost")
        answer = self._answer(self.invoices[id], key)
        self.on_call()
        await asyncio.sleep(LATENCY_S)
        self.check("service")
        if answer.declined:
            raise CardError

    def _answer(self, invoice: Invoice, key: str | None) -> _Answer:
        now = self._timeline.now
        if key in self._answers and now - (known := self._answers[key]).at < self._key_memory_s:
            self.note("repeated key", f"{invoice.id} {key}")
            if known.declined and not invoice.declined:
                self.on_stale_decline(invoice)
            return known
        answer = _Answer(now, invoice.declined)
        if key is not None:
            self._answers[key] = answer
        if invoice.declined:
            self.note("declined", f"{invoice.id} {key}")
            invoice.was_declined = True
        else:
            self.charge(invoice, key or "mail")
        return answer

    def has_declined(self, key: str) -> bool:
        return key in self._answers and self._answers[key].declined

    def charge(self, invoice: Invoice, key: str) -> None:
        self.note("charged", f"{invoice.id} {key}")
        if invoice.payment is not None:
            self._timeline.crashes.append(f"an invoice was charged twice\n{invoice}")
        invoice.payment = key
        invoice.charged_at = self._timeline.now

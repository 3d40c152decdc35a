"""Everything outside tenure: the shop's invoices, and the service that charges or mails them."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, Literal

from tests.simulation.jobs.processes import START, Timeline

logger = logging.getLogger("billing")

HOUR = 3600.0
DAY = 24 * HOUR
LATENCY_S = 0.05
TRANSFER = "a transfer"


def moment(time: float) -> datetime:
    return datetime.fromtimestamp(START + time, timezone.utc)


class Outage(Exception):
    """The service or the database is down."""


class RateLimitError(Outage):
    """The service has refused the call."""


class CardError(Exception):
    code = "card_declined"


@dataclass
class Attempt:
    """An entry in the service's list of payments."""

    at: float
    outcome: Literal["paid", "declined", "returned"]


@dataclass
class Invoice:
    """One invoice. ``paid`` and ``decline_mailed`` are the shop's columns, and ``payment`` is the truth.

    Attributes:
        payable_since: the first scheduled time after this must charge it, unless its card is ``declined``.
        payment: the key of the charge or ``TRANSFER``, unless there was none or it was returned.
        read_at: when the program last read the row.
        may_repeat: a documented limit for lost runs allows a second call.
    """

    id: Any
    payable_since: float
    declined: bool = False
    paid: bool = False
    decline_mailed: bool = False
    payment: str | None = None
    charged_at: float = 0.0
    read_at: float = 0.0
    may_repeat: bool = False
    attempts: list[Attempt] = field(default_factory=list)


class Shop:
    """The application's surroundings.

    Attributes:
        conditions: how many events currently cause each condition, such as ``"service down"``.
        on_call: called just before and after the service acts, so that a fault can strike there.
        listed_at: when the program last submitted each id.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._key_memory_s = timeline.random.choice((DAY, 30 * DAY))
        self._list_lag_s = timeline.random.choice((0.0, 60.0))
        self._writes: list[tuple[float, Invoice, str]] = []
        self._answers: dict[str, Attempt] = {}
        self.invoices: dict[Any, Invoice] = {}
        self.conditions: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.on_call: Callable[[], object] = lambda: None
        self.listed_at: dict[object, float] = {}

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

    def listed(self, id: object) -> None:
        self.listed_at[id] = self._timeline.now
        self.on_call()

    def unpaid(self) -> list[int]:
        return [id for id, invoice in self.invoices.items() if not invoice.paid]

    def read(self, id: int) -> Invoice:
        self.check("database")
        self.invoices[id].read_at = self._timeline.now
        return self.invoices[id]

    def set_column(self, id: int, column: str) -> None:
        self.check("database")
        invoice = self.invoices[id]
        if column == "paid" and invoice.payment is None:
            self._timeline.crashes.append(f"an invoice was marked paid without money\n{invoice}")
        setattr(invoice, column, True)
        self._writes.append((self._timeline.now, invoice, column))

    def lose_writes(self, since: float) -> None:
        """Undo the program's writes. The shop enters its invoices, transfers and returns again at once."""
        while self._writes and self._writes[-1][0] >= since:
            _, invoice, column = self._writes.pop()
            if invoice.payment != TRANSFER:
                self.note(f"column {column} lost", invoice.id)
                setattr(invoice, column, False)

    # The service.

    def listed_attempts(self, id: int) -> list[Attempt]:
        # If every listing failed in an outage, no charge would ever lose its answer.
        if self._timeline.random.random() < 0.5:
            self.check("service")
        return [each for each in self.invoices[id].attempts if each.at <= self._timeline.now - self._list_lag_s]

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
        if answer.outcome == "declined":
            raise CardError

    def _answer(self, invoice: Invoice, key: str | None) -> Attempt:
        now = self._timeline.now
        if key in self._answers and now - (known := self._answers[key]).at < self._key_memory_s:
            self.note("repeated key", f"{invoice.id} {key}")
            return known
        answer = Attempt(now, "declined" if invoice.declined else "paid")
        invoice.attempts.append(answer)
        if key is not None:
            self._answers[key] = answer
        if invoice.declined:
            self.note("declined", f"{invoice.id} {key}")
        else:
            self.charge(invoice, key or "mail")
        return answer

    def charge(self, invoice: Invoice, key: str) -> None:
        self.note("charged", f"{invoice.id} {key}")
        if invoice.payment is not None and not invoice.may_repeat:
            self._timeline.crashes.append(f"an invoice was paid twice, first with {invoice.payment}\n{invoice}")
        invoice.may_repeat = False
        invoice.payment = key
        invoice.charged_at = self._timeline.now

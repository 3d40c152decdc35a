"""Executes the billing programs as the documentation prints them, with stand-ins for the modules that they import."""

from __future__ import annotations

import builtins
import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from datetime import date
from types import SimpleNamespace as Module
from typing import Any, NamedTuple
from unittest import mock

import tenure
from tests.docs.markdown import examples
from tests.simulation.billing.shop import CardError, RateLimitError, Shop
from tests.simulation.billing.threads import block_on


class Program(NamedTuple):
    """An example. One that ``mails`` has an item for each day and customer, and the others select what is unpaid."""

    page: str
    example: str
    job: str = "billing"
    monthly: bool = False
    mails: bool = False


PROGRAMS = {
    "readme": Program("README.md", "billing"),
    "django": Program("docs/integrations/django.md", "billing", monthly=True),
    "fastapi": Program("docs/integrations/fastapi.md", "nightly", job="nightly"),
    "fastapi-mail": Program("docs/integrations/fastapi.md", "shop", mails=True),
}


def _stripe(shop: Shop) -> Module:
    # Each invoice has its own customer, so that the service can tell which one is being paid.
    async def create_async(customer: int, idempotency_key: str, **order: object) -> Module:
        await shop.call(customer, idempotency_key)
        return Module(id="pi_1")

    def create(**request: Any) -> Module:
        block_on(create_async(**request))
        return Module(id="pi_1")

    intents = Module(create=create, create_async=create_async)
    return Module(PaymentIntent=intents, CardError=CardError, RateLimitError=RateLimitError)


def _smtplib(shop: Shop) -> Module:
    def sendmail(sender: str, to: str, text: str) -> None:
        day = date.fromisoformat(text.split()[-1].rstrip("."))
        block_on(shop.call((day, int(to.removeprefix("customer-").partition("@")[0])), None))

    @contextlib.contextmanager
    def connect(address: str, timeout: float) -> Iterator[Module]:
        yield Module(ehlo=lambda: shop.check("service"), sendmail=sendmail)

    refusals = dict.fromkeys(("SMTPSenderRefused", "SMTPRecipientsRefused", "SMTPDataError"), RateLimitError)
    return Module(SMTP=connect, **refusals)


class _QuerySet:
    def __init__(self, shop: Shop, **conditions: Any) -> None:
        self._shop = shop
        self._conditions = conditions

    def filter(self, **conditions: Any) -> _QuerySet:
        return _QuerySet(self._shop, **conditions)

    def order_by(self, column: str) -> _QuerySet:
        return self

    def values_list(self, column: str, flat: bool) -> list[int]:
        assert self._conditions["paid"] is False
        return self._shop.unpaid(self._conditions["pk__gt"])

    def get(self, pk: int) -> Module:
        return Module(customer=Module(stripe_id=pk), amount=900)

    def update(self, paid: bool) -> None:
        self._shop.mark_paid(self._conditions["pk"])


class _AsyncDatabase:
    def __init__(self, shop: Shop) -> None:
        self._shop = shop

    async def unpaid_invoice_ids(self, above: int, limit: int) -> list[int]:
        return self._shop.unpaid(above)[:limit]

    async def order_for(self, invoice: int) -> dict[str, int]:
        return {"customer": invoice}

    async def mark_paid(self, invoice: int) -> None:
        self._shop.mark_paid(invoice)


def _job(shop: Shop, coordinator: tenure.Coordinator, name: str, *, each: Callable[..., Any], **settings: Any) -> Any:
    async def each_async(run: Any, after: Any) -> list[Any]:
        return shop.filtered(run, after, await each(run, after))

    if inspect.iscoroutinefunction(each):
        return tenure.aio.job(coordinator.aio, name, each=each_async, **settings)
    return tenure.job(
        coordinator, name, each=lambda run, after: shop.filtered(run, after, each(run, after)), **settings
    )


def load(program: Program, shop: Shop, coordinator: tenure.Coordinator) -> tenure.jobs.Job | tenure.jobs.AsyncJob:
    """Execute the program, and return its job, which has not been started."""
    application = mock.Mock(job=functools.partial(_job, shop, coordinator))
    modules = {
        "tenure": mock.Mock(connect=lambda: coordinator, job=functools.partial(_job, shop), Cancel=tenure.Cancel),
        "tenure.integrations.django": application,
        "tenure.integrations.starlette": Module(Tenure=lambda: application),
        "fastapi": application,
        "stripe": _stripe(shop),
        "smtplib": _smtplib(shop),
        "services": Module(database=_AsyncDatabase(shop)),
        "shop.models": Module(Invoice=Module(objects=_QuerySet(shop))),
        "shop": Module(
            jobs=application,
            unpaid=lambda run, after: shop.unpaid(after or 0)[:10],
            order_for=lambda invoice: {"customer": invoice},
            mark_paid=shop.mark_paid,
        ),
    }

    def import_module(name: str, *args: Any) -> object:
        return modules.get(name) or __import__(name, *args)

    names: dict[str, Any] = {"__name__": "program", "__builtins__": {**vars(builtins), "__import__": import_module}}
    exec(compile(examples(program.page)[program.example], program.page, "exec"), names)
    (job,) = (each for each in names.values() if isinstance(each, (tenure.jobs.Job, tenure.jobs.AsyncJob)))
    return job

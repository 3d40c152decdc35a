"""Executes the billing programs as the documentation prints them, with stand-ins for the modules that they import."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import functools
import smtplib
from collections.abc import Callable, Iterable, Iterator
from datetime import date
from types import SimpleNamespace as Module
from typing import Any, NamedTuple, cast
from unittest import mock

import tenure
from tests.docs.markdown import examples, mail_helper
from tests.simulation.billing.shop import LATENCY_S, Attempt, CardError, RateLimitError, Shop
from tests.simulation.billing.threads import block_on

# This relies on tenure's ids and keys. That is only enough while an invoice is charged once and stays paid.
KEYS_ONLY = """
import stripe
import tenure
from shop.models import Invoice
from tenure.integrations.django import job

def charge(invoice, key):
    try:
        stripe.PaymentIntent.create(customer=invoice.customer.stripe_id, idempotency_key=key)
    except stripe.CardError as error:
        raise tenure.Cancel(error.code)

@job("billing", cron="0 2 * * *")
def billing(run):
    bill.submit_many((pk, pk) for pk in Invoice.objects.filter(paid=False).values_list("pk", flat=True).iterator())

@job("bill")
def bill(run, pk):
    invoice = Invoice.objects.get(pk=pk)
    run.step("charge", lambda key: charge(invoice, key), key_ttl=24 * 3600)
    Invoice.objects.filter(pk=pk).update(paid=True)
"""
MAILER = mail_helper()["mailer.py"]
RECIPE = examples("docs/jobs/recipes.md")["jobs"]


class Program(NamedTuple):
    """The source of a scheduled job and the job whose runs it submits, and what is expected of them.

    Attributes:
        whole_life: it must cope with declines, transfers, returns and lost columns, and never be in doubt.
        monthly: its nightly schedule is replaced.
        mails: it has a run for each day and customer, whereas the others select what is unpaid.
    """

    source: str
    parent: str = "billing"
    child: str = "bill"
    whole_life: bool = False
    monthly: bool = False
    mails: bool = False


PROGRAMS = {
    "recipe": Program(RECIPE, whole_life=True),
    "recipe-monthly": Program(RECIPE, whole_life=True, monthly=True),
    "keys": Program(KEYS_ONLY),
    "keys-monthly": Program(KEYS_ONLY, monthly=True),
    "mail": Program(examples("docs/fastapi.md")["shop"], "statements", "statement", mails=True),
}


def _payment_intent(invoice: int, attempt: Attempt) -> Module:
    return Module(
        status="requires_payment_method" if attempt.outcome == "declined" else "succeeded",
        latest_charge=Module(
            status="failed" if attempt.outcome == "declined" else "succeeded",
            refunded=False,
            disputed=attempt.outcome == "returned",
        ),
        metadata=Module(invoice=str(invoice)),
    )


def _stripe(shop: Shop) -> Module:
    # Each invoice has its own customer, so that the service can tell which one is being paid.
    def create(customer: int, idempotency_key: str, **order: object) -> Module:
        block_on(shop.call(customer, idempotency_key))
        return Module(status="succeeded")

    def list_payment_methods(customer: int, **options: object) -> Module:
        return Module(auto_paging_iter=lambda: [Module(id="pm_1")])

    def list_intents(customer: int, **options: object) -> Module:
        found = [_payment_intent(customer, each) for each in shop.listed_attempts(customer)]
        block_on(asyncio.sleep(LATENCY_S))
        return Module(auto_paging_iter=lambda: found)

    return Module(
        PaymentIntent=Module(create=create, list=list_intents),
        Customer=Module(list_payment_methods=list_payment_methods),
        CardError=CardError,
        InvalidRequestError=type("InvalidRequestError", (Exception,), {}),
    )


def _smtplib(shop: Shop) -> Module:
    def sendmail(sender: str, to: str, text: str) -> None:
        day = date.fromisoformat(text.split()[-1].rstrip("."))
        block_on(shop.call((day, int(to.removeprefix("customer-").partition("@")[0])), None))

    @contextlib.contextmanager
    def connect(address: str, timeout: float) -> Iterator[Module]:
        yield Module(ehlo=lambda: shop.check("service"), sendmail=sendmail)

    return Module(
        SMTP=connect,
        SMTPSenderRefused=RateLimitError,
        SMTPDataError=RateLimitError,
        SMTPRecipientsRefused=smtplib.SMTPRecipientsRefused,
    )


class _QuerySet:
    def __init__(self, shop: Shop, **conditions: Any) -> None:
        self._shop = shop
        self._conditions = conditions

    def filter(self, **conditions: Any) -> _QuerySet:
        return _QuerySet(self._shop, **conditions)

    def values_list(self, column: str, flat: bool) -> Module:
        assert self._conditions == {"paid": False}
        return Module(iterator=self._shop.unpaid)

    def get(self, pk: int) -> Module:
        row = self._shop.read(pk)
        customer = Module(stripe_id=pk, payment_method="pm_1", email=f"{pk}@example.com")
        return Module(pk=pk, customer=customer, amount=900, paid=row.paid, decline_mailed=row.decline_mailed)

    def update(self, **columns: bool) -> None:
        for column, value in columns.items():
            assert value is True
            self._shop.set_column(self._conditions["pk"], column)


def _job(shop: Shop, coordinator: tenure.Coordinator, name: str, **settings: Any) -> Any:
    def decorate(function: Callable[..., object]) -> tenure.jobs.Job:
        job: Any = tenure.job(coordinator, name, **settings)(function)
        submit_many = job.submit_many
        job.submit_many = lambda entries: submit_many(_from_database(shop, entries))
        return cast("tenure.jobs.Job", job)

    return decorate


def _from_database(shop: Shop, entries: Iterable[tuple[object, ...]]) -> Iterator[tuple[object, ...]]:
    """Yield the entries slowly, so that a fault can strike in the middle of the list."""
    shop.check("database")
    for entry in entries:
        shop.listed(entry[0])
        block_on(asyncio.sleep(LATENCY_S))
        shop.check("database")
        yield entry


def load(program: Program, shop: Shop, coordinator: tenure.Coordinator) -> dict[str, tenure.jobs.Job]:
    """Execute the program, and return its jobs by name. They have not been started."""
    application = mock.Mock(job=functools.partial(_job, shop, coordinator), coordinator=coordinator)
    modules = {
        "tenure.integrations.django": application,
        "tenure.integrations.starlette": Module(Tenure=lambda: application),
        "fastapi": application,
        "stripe": _stripe(shop),
        "smtplib": _smtplib(shop),
        "django.core.mail": Module(
            send_mail=lambda *mail, connection: shop.note("decline mailed", mail), get_connection=lambda timeout: None
        ),
        "shop.models": Module(Invoice=Module(objects=_QuerySet(shop))),
    }

    def import_module(name: str, *args: Any) -> object:
        return modules.get(name) or __import__(name, *args)

    names: dict[str, Any] = {"__name__": "program", "__builtins__": {**vars(builtins), "__import__": import_module}}
    exec(MAILER, helper := dict(names))
    modules["mailer"] = Module(**helper)
    source = program.source.replace("0 2 * * *", "0 2 1 * *") if program.monthly else program.source
    exec(source, names)
    return {each.name: each for each in names.values() if isinstance(each, tenure.jobs.Job)}

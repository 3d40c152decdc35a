"""The nightly jobs as the pages print them, with a simulated service in place of the mail server."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import functools
import itertools
import re
import smtplib
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace as Module
from typing import Any, Literal, NamedTuple
from unittest import mock

import tenure
from tenure.jobs import Job
from tests.docs.markdown import examples, mail_helper
from tests.simulation.billing.threads import block_on

PAGE = "docs/jobs/recipes.md"
SOCKET_TIMEOUT_S = 30.0

Condition = Literal["works", "refuses connections", "is busy", "hangs"]


class Program(NamedTuple):
    """A parent and its child.

    Attributes:
        may_repeat: the page accepts a duplicate after a call with an unknown outcome.
        has_daily_ids: an extra run leaves out the customers who already have a run for the day.
        may_drop: the page gives up on a recipient who does not exist, without an alarm.
    """

    source: str
    parent: str
    child: str
    may_repeat: bool = False
    has_daily_ids: bool = False
    may_drop: bool = True


REPORTS = examples(PAGE)["reports"]
PROGRAMS = {
    "reports": Program(REPORTS, "reports", "report", may_repeat=True),
    "letters": Program(REPORTS + examples(PAGE)["once"] + "report = letter", "reports", "letter"),
    "django": Program(examples("docs/django.md")["jobs"], "reorder", "order-stock", may_drop=False),
    "fastapi": Program(
        examples("docs/fastapi.md")["shop"].replace("(1, 2, 3)", "customer_ids()"),
        "statements",
        "statement",
        has_daily_ids=True,
    ),
}


class HttpError(Exception):
    pass


class Response(NamedTuple):
    status_code: int

    def raise_for_status(self) -> None:
        if self.status_code != 200:
            raise HttpError(self.status_code)


class Service:
    """A mail server and an HTTP service in one.

    Attributes:
        dead: the customers whose addresses do not exist.
        broken: the customers for whom the HTTP service always answers 500.
        statuses: what the HTTP service answers to successive calls, as long as it works.
        served: the service's own record of how often it has acted for each customer.
        calls: how often it was asked to.
    """

    def __init__(self, customers: int) -> None:
        self.customers = range(customers)
        self.condition: Condition = "works"
        self.latency_s = 0.1
        self.dead: set[int] = set()
        self.broken: set[int] = set()
        self.statuses: Iterator[int] = itertools.repeat(200)
        self.served = Counter[int]()
        self.calls = Counter[int]()

    def connect(self) -> None:
        if self.condition == "refuses connections":
            raise ConnectionRefusedError

    def _call(self, customer: int, busy: Exception, dead: Exception) -> None:
        self.calls[customer] += 1
        block_on(asyncio.sleep(self.latency_s))
        if self.condition == "hangs":
            block_on(asyncio.sleep(SOCKET_TIMEOUT_S))
            raise TimeoutError("timed out")
        if self.condition == "is busy":
            raise busy
        if customer in self.dead:
            raise dead
        self.served[customer] += 1
        block_on(asyncio.sleep(self.latency_s))

    def post(self, customer: int) -> Response:
        self.connect()
        status = 500 if customer in self.broken else next(self.statuses)
        if status == 200:
            self._call(customer, HttpError(503), tenure.Cancel("no such address"))
        return Response(status)

    def mail(self, *parts: object, **options: object) -> None:
        customer = int(re.findall(r"\d+", str(parts))[0])
        busy = smtplib.SMTPRecipientsRefused({"to": (451, b"4.3.0 Try again later")})
        self._call(customer, busy, smtplib.SMTPRecipientsRefused({"to": (550, b"5.1.1 User unknown")}))

    @contextlib.contextmanager
    def smtp(self, host: str = "", *, timeout: float) -> Iterator[Module]:
        assert timeout == SOCKET_TIMEOUT_S
        self.connect()
        yield Module(ehlo=lambda: None, sendmail=self.mail, send_message=self.mail)


def load(program: Program, service: Service, coordinator: tenure.Coordinator) -> list[Job]:
    """Execute the program, and return the parent and the child. They have not been started."""
    framework = mock.Mock(job=functools.partial(tenure.job, coordinator))
    stocks = Module(values_list=lambda *args, **options: service.customers)
    modules = {
        "tenure": Module(job=tenure.job, Limit=tenure.Limit, NotDone=tenure.NotDone, connect=lambda: coordinator),
        "tenure.integrations.django": framework,
        "tenure.integrations.starlette": Module(Tenure=lambda: framework),
        "fastapi": framework,
        "httpx": Module(post=lambda url, json, timeout: service.post(**json), ConnectError=ConnectionRefusedError),
        "smtplib": Module(**{**vars(smtplib), "SMTP": service.smtp}),
        "django.core.mail": Module(get_connection=service.smtp, send_mail=service.mail),
        "mailer": _mailer(),
        "shop.models": Module(Stock=Module(objects=stocks)),
        "shop": Module(
            coordinator=coordinator,
            MAIL_SERVER="mail",
            LETTERS_URL="letters",
            customer_ids=lambda: service.customers,
            report_for=str,
            print_and_post=service.post,
        ),
    }

    def import_module(name: str, *args: Any) -> object:
        return modules.get(name) or __import__(name, *args)

    names: dict[str, Any] = {"__name__": "program", "__builtins__": {**vars(builtins), "__import__": import_module}}
    names["customer_ids"] = lambda: service.customers
    exec(program.source, names)
    jobs = {each.name: each for each in names.values() if isinstance(each, Job)}
    return [jobs[program.parent], jobs[program.child]]


@functools.cache
def _mailer() -> Module:
    names: dict[str, Any] = {}
    exec(mail_helper()["mailer.py"], names)
    return Module(**names)

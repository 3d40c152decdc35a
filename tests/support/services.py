"""Local servers for the examples that use the real ``stripe`` package and SMTP."""

from __future__ import annotations

import asyncio
import json
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from email import message_from_bytes
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.support.nodes import free_ports

# The usual Stripe setup of an application, but pointing at the local server.
CONFIGURE_STRIPE = """
import os, stripe
stripe.api_key, stripe.api_base, stripe.enable_telemetry = "sk_test_example", os.environ["STRIPE_API_BASE"], False
"""
CARD = "pm_card"
_CHARGE_STATUS = {"succeeded": "succeeded", "processing": "pending", "requires_payment_method": "failed"}


class StripeServer(ThreadingTCPServer):
    """A fake Stripe API that creates and lists payments, and gives the same answer to a repeated idempotency key.

    Attributes:
        requests: the customer of every POST request, including repeated and rejected ones.
        payments: by idempotency key, including the declined ones.
        emails: the addresses of the customers that have been updated.
        rate_limit: the number of requests accepted per second. The others get status 429.
        retry_after: the ``Retry-After`` header of those responses.
        declined: the customers whose cards are declined.
        pending: the customers who pay by a debit that stays ``processing``.
        without_card: the customers who have no saved payment method. All others have ``CARD``.
        hangs_for: a customer whose first request takes effect but gets no response. ``hanging`` is set when that
            happens.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _StripeHandler)
        self.requests: list[str] = []
        self.payments: dict[str, dict[str, Any]] = {}
        self.emails: dict[str, str] = {}
        self.latency_s, self.rate_limit = 0.0, math.inf
        self.retry_after: str | None = None
        self.declined: set[str] = set()
        self.pending: set[str] = set()
        self.without_card: set[str] = set()
        self.minimum = 50
        self.hangs_for: str | None = None
        self.hanging, self.closing = threading.Event(), threading.Event()
        self._accepted_at: deque[float] = deque()
        self._lock = threading.Lock()

    def charged(self) -> list[str]:
        """The customer of each successful payment, sorted."""
        with self._lock:
            return sorted(each["customer"] for each in self.payments.values() if each["status"] == "succeeded")

    def forget_keys(self) -> None:
        with self._lock:
            self.payments = {each["id"]: each for each in self.payments.values()}

    def listing(self, query: dict[str, str]) -> object:
        """Return a page with only one payment, newest first, so that a client has to follow the pages."""
        with self._lock:
            found = [each for each in reversed(self.payments.values()) if each["customer"] == query["customer"]]
        if "starting_after" in query:
            found = found[[each["id"] for each in found].index(query["starting_after"]) + 1 :]
        if query.get("expand[0]") != "data.latest_charge":
            found = [{**each, "latest_charge": "ch_1"} for each in found]
        return {"object": "list", "url": "/v1/payment_intents", "data": found[:1], "has_more": len(found) > 1}

    def read(self, path: str, query: dict[str, str]) -> object:
        match path.split("/")[2:]:
            case ["customers", customer, "payment_methods"]:
                saved = [] if customer in self.without_card else [{"id": CARD, "object": "payment_method"}]
                return {"object": "list", "url": path, "data": saved, "has_more": False}
            case ["payment_intents", id]:
                with self._lock:
                    return next(each for each in self.payments.values() if each["id"] == id)
        return self.listing(query)

    def _status(self, form: dict[str, str]) -> str:
        """Every card asks for authentication unless it is charged off session."""
        if form.get("confirm", "").lower() != "true":
            return "requires_confirmation"
        if form["customer"] in self.declined:
            return "requires_payment_method"
        if form.get("off_session", "").lower() != "true":
            return "requires_action"
        return "processing" if form["customer"] in self.pending else "succeeded"

    def answer(self, form: dict[str, str], key: str) -> tuple[int, object] | None:
        customer = form["customer"]
        with self._lock:
            self.requests.append(customer)
            now = time.monotonic()
            while self._accepted_at and self._accepted_at[0] < now - 1:
                self._accepted_at.popleft()
            if len(self._accepted_at) >= self.rate_limit:
                return 429, {"error": {"type": "invalid_request_error", "code": "rate_limit", "message": "Slow down"}}
            self._accepted_at.append(now)
            if "email" in form:
                self.emails[customer] = form["email"]
                return 200, {"id": customer, "object": "customer"}
            if customer in self.without_card or form.get("payment_method") != CARD:
                return 400, {"error": {"type": "invalid_request_error", "message": "No such payment method"}}
            if int(form.get("amount", self.minimum)) < self.minimum:
                return 400, {"error": {"type": "invalid_request_error", "code": "amount_too_small", "message": "Small"}}
            status = self._status(form)
            charge = {"object": "charge", "status": _CHARGE_STATUS.get(status), "refunded": False, "disputed": False}
            new = {
                "id": f"pi_{len(self.payments)}",
                "object": "payment_intent",
                "customer": customer,
                "status": status,
                "last_payment_error": {"code": "card_declined"} if customer in self.declined else None,
                "latest_charge": charge if charge["status"] else None,
                "metadata": {"invoice": form["metadata[invoice]"]} if "metadata[invoice]" in form else {},
            }
            payment = self.payments.setdefault(key, new)
            if payment["status"] == "requires_payment_method":
                return 402, {"error": {"type": "card_error", "code": "card_declined", "message": "Declined"}}
            if customer == self.hangs_for and not self.hanging.is_set():
                self.hanging.set()
                return None
            return 200, payment


class _StripeHandler(BaseHTTPRequestHandler):
    server: StripeServer

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        self._respond((200, self.server.read(url.path, dict(parse_qsl(url.query)))))

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if self.path.startswith("/v1/customers/"):
            form["customer"] = self.path.rpartition("/")[2]
        if "customer" not in form:
            # The client was killed while it was sending.
            return
        self._respond(self.server.answer(form, self.headers["Idempotency-Key"]))

    def _respond(self, answer: tuple[int, object] | None) -> None:
        self.server.closing.wait(None if answer is None else self.server.latency_s)
        if answer is None:
            return
        status, body = answer[0], json.dumps(answer[1]).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if status == 429 and self.server.retry_after is not None:
            self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()
        self.wfile.write(body)

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        """Print nothing."""


@contextmanager
def running_stripe() -> Iterator[StripeServer]:
    pytest.importorskip("stripe")
    with StripeServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
            thread.join()


def stripe_variables(server: StripeServer) -> dict[str, str]:
    """The environment for a program that contains ``CONFIGURE_STRIPE``."""
    return {"STRIPE_API_BASE": f"http://127.0.0.1:{server.server_address[1]}", "no_proxy": "127.0.0.1"}


class ReceivedMail(NamedTuple):
    to: str
    subject: str
    text: str


MailFault = Literal["busy", "early_close", "refused_recipient", "refused_message", "late_close"]


class _HangUp(asyncio.Protocol):
    def __init__(self, greeting: bytes) -> None:
        self._greeting = greeting

    def connection_made(self, transport: Any) -> None:
        transport.write(self._greeting)
        transport.close()


class MailServer(ExitStack):
    """An SMTP server that refuses connections until ``start`` is called. Use it in a ``with`` block.

    Attributes:
        faults: each new connection consumes the first of these. ``"busy"`` greets with 421, ``"early_close"`` closes
            before the greeting, ``"refused_recipient"`` replies to RCPT with 450, ``"refused_message"`` replies to DATA
            with 451, and ``"late_close"`` accepts the message but closes before replying.
    """

    def __init__(self) -> None:
        super().__init__()
        self._controller = pytest.importorskip("aiosmtpd.controller").Controller
        self.faults: list[MailFault] = []
        self._fault_of: dict[object, MailFault | None] = {}
        (self.port,) = free_ports(1)
        self.address = f"127.0.0.1:{self.port}"
        self.mails: list[ReceivedMail] = []

    def start(self) -> None:
        controller = self._controller(self, "127.0.0.1", self.port, server_hostname="localhost", ready_timeout=60)
        controller.start()
        self.callback(controller.stop)
        # Install the faults only now, because the controller makes a test connection while it starts.
        healthy = controller.factory
        controller.factory = lambda: self._protocol(healthy)

    def _protocol(self, healthy: Callable[[], object]) -> object:
        fault = self.faults.pop(0) if self.faults else None
        if fault in ("busy", "early_close"):
            return _HangUp(b"421 Service not available\r\n" if fault == "busy" else b"")
        self._fault_of[server := healthy()] = fault
        return server

    def recipients(self) -> list[str]:
        return sorted(mail.to for mail in self.mails)

    async def handle_RCPT(self, server: object, session: object, envelope: Any, address: str, options: object) -> str:
        if self._fault_of.get(server) == "refused_recipient":
            return "450 Try again later"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server: Any, session: object, envelope: Any) -> str:
        if self._fault_of.get(server) == "refused_message":
            return "451 Try again later"
        message = message_from_bytes(envelope.content)
        self.mails.append(ReceivedMail(envelope.rcpt_tos[0], message["Subject"], str(message.get_payload()).strip()))
        if self._fault_of.get(server) == "late_close":
            server.transport.abort()
        return "250 OK"


class RefusingServer(MailServer):
    """An SMTP server that answers every recipient with ``reply``."""

    reply = "550 5.1.1 User unknown"

    async def handle_RCPT(self, server: object, session: object, envelope: Any, address: str, options: object) -> str:
        return self.reply

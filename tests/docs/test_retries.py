"""Runs the mail helper in docs/jobs/steps.md against a real SMTP server."""

from __future__ import annotations

import smtplib
from collections.abc import Callable, Iterator
from email.message import EmailMessage
from typing import Any

import pytest

import tenure
from tests.docs.markdown import mail_helper
from tests.support.services import RefusingServer

# The replies are those that the servers' manuals and bounce messages show.
NO_SUCH_ADDRESS = [
    "550 5.1.1 <ada@example.com>: Recipient address rejected: User unknown in virtual mailbox table",
    "550-5.1.1 The email account that you tried to reach does not exist. Please try\r\n550 5.1.1 double-checking",
    "550 5.2.1 The email account that you tried to reach is disabled.",
    "553 5.1.2 Unknown mail server",
    "501 5.1.3 Bad recipient address syntax",
    "550 5.1.6 Recipient no longer on server",
    "556 5.1.10 Recipient address has null MX",
    "550 5.4.1 Recipient address rejected: Access denied.",
    "550 5.5.0 Requested action not taken: mailbox unavailable",
    "550 Requested action not taken: mailbox unavailable",
    "501 Invalid RCPT TO address provided",
    "550 Unrouteable address",
    "550 Unknown user",
    "550 No Such User Here",
    "550 User unknown",
    "550 User not found: ada@example.com",
    "550 Mailbox not found",
    "511 sorry, no mailbox here by that name (#5.1.1 - chkuser)",
    "550 #5.1.0 Address rejected.",
]
OTHER_REFUSALS = [
    "550 relay not permitted",
    "553 5.1.8 Sender address rejected",
    "550 5.1.0 <shop@example.com>: Sender address rejected: User unknown in local recipient table",
    "550-Verification failed for <shop@example.com>\r\n550-Unrouteable address\r\n550 Sender verify failed",
    "451 4.3.0 Try again later",
    "450 Requested action not taken: mailbox unavailable",
    "530 Authentication required",
    "554 5.7.1 Relay access denied",
    # OpenSMTPD also says this to a client that may not relay.
    "550 Invalid recipient: <ada@example.com>",
]


@pytest.fixture(scope="module")
def server() -> Iterator[RefusingServer]:
    with RefusingServer() as server:
        server.start()
        yield server


def deliver(send: Callable[..., object], *args: object) -> None:
    helper: dict[str, Any] = {}
    exec(mail_helper()["mailer.py"], helper)
    helper["deliver"](send, *args)


@pytest.mark.shows("Q18", "S14")
@pytest.mark.parametrize("reply", [*NO_SUCH_ADDRESS, *OTHER_REFUSALS])
def test_only_an_address_that_does_not_exist_ends_the_run(server: RefusingServer, reply: str) -> None:
    server.reply = reply
    raised = tenure.Cancel if reply in NO_SUCH_ADDRESS else tenure.NotDone
    with smtplib.SMTP(server.address, local_hostname="shop", timeout=30) as smtp, pytest.raises(raised):
        deliver(smtp.sendmail, "shop@example.com", "ada@example.com", "Hello")


@pytest.mark.shows("S13")
def test_message_without_a_recipient_is_not_dropped(server: RefusingServer) -> None:
    message = EmailMessage()
    message["From"] = "shop@example.com"
    with smtplib.SMTP(server.address, local_hostname="shop", timeout=30) as smtp, pytest.raises(tenure.NotDone):
        deliver(smtp.send_message, message)

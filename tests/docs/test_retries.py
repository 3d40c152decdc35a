"""Runs the mail helper in docs/jobs/retries.md against a real SMTP server."""

from __future__ import annotations

import smtplib
from typing import Any

import pytest

import tenure
from tests.docs.markdown import mail_helper
from tests.support.services import MailServer


class RefusingServer(MailServer):
    reply = ""

    async def handle_RCPT(self, server: object, session: object, envelope: Any, address: str, options: object) -> str:
        return self.reply


@pytest.mark.shows("Q18")
@pytest.mark.parametrize(
    ("reply", "raised"),
    [
        ("550 5.1.1 User unknown", tenure.Cancel),
        ("501 5.1.3 Bad recipient address syntax", tenure.Cancel),
        ("556 5.1.10 Recipient address has null MX", tenure.Cancel),
        ("550 relay not permitted", tenure.NotDone),
        ("553 5.1.8 Sender address rejected", tenure.NotDone),
        ("451 4.3.0 Try again later", tenure.NotDone),
        ("530 Authentication required", tenure.NotDone),
        ("554 5.7.1 Relay access denied", tenure.NotDone),
    ],
)
def test_only_a_dead_address_ends_the_run(reply: str, raised: type[Exception]) -> None:
    helper: dict[str, Any] = {}
    exec(mail_helper()["mailer.py"], helper)
    with RefusingServer() as server:
        server.reply = reply
        server.start()
        with smtplib.SMTP(server.address, local_hostname="shop", timeout=30) as smtp, pytest.raises(raised):
            helper["deliver"](smtp.sendmail, "shop@example.com", "ada@example.com", "Hello")

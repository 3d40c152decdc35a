"""Runs the first program in docs/jobs/every-customer.md with real SMTP. ``nights/`` has its faults and commands."""

from __future__ import annotations

import sys
from email.message import EmailMessage
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

from tenure.testing import JobDriver
from tests.docs.markdown import examples, mail_helper
from tests.support.services import MailServer

pytestmark = pytest.mark.quick


def report_for(customer: int) -> EmailMessage:
    message = EmailMessage()
    message["From"] = "shop@example.com"
    message["To"] = f"{customer}@example.com"
    return message


def test_every_customer_gets_a_report_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    mailer = ModuleType("mailer")
    exec(mail_helper()["mailer.py"], vars(mailer))
    monkeypatch.setitem(sys.modules, "mailer", mailer)
    monkeypatch.setenv("TENURE_CONNECT", "local")
    with MailServer() as mail:
        mail.start()
        mail.faults = ["busy", "early_close", "refused_recipient", "refused_message"]
        shop = mock.Mock(MAIL_SERVER=mail.address, customer_ids=lambda: range(3), report_for=report_for)
        monkeypatch.setitem(sys.modules, "shop", shop)
        program: dict[str, Any] = {"__name__": "reports"}
        exec(examples("docs/jobs/every-customer.md")["reports"], program)
        jobs = [program["reports"], program["report"]]
        with program["coordinator"], JobDriver(jobs, raise_errors=False) as driver:
            driver.coordinator.jobs.run_now("reports")
            driver.advance(60)
            assert driver.coordinator.jobs.problems() == []
        assert (mail.faults, set(mail.recipients())) == ([], {f"{customer}@example.com" for customer in range(3)})

"""Runs the programs in docs/jobs/recipes.md with real SMTP and HTTP. ``nights/`` has their faults."""

from __future__ import annotations

import re
import sys
import threading
from datetime import timedelta
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.testing import JobDriver
from tests.docs.markdown import examples, mail_helper, rows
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
        exec(examples("docs/jobs/recipes.md")["reports"], program)
        jobs = [program["reports"], program["report"]]
        with program["coordinator"], JobDriver(jobs, raise_errors=False) as driver:
            driver.coordinator.jobs.run_now("reports")
            driver.advance(60)
            assert driver.coordinator.jobs.problems() == []
        assert (mail.faults, set(mail.recipients())) == ([], {f"{customer}@example.com" for customer in range(3)})


@pytest.mark.full
@pytest.mark.shows("S15")
def test_letter_is_only_repeated_if_the_service_has_refused_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("httpx")
    statuses = [429, 403, 200, 503]

    class Letters(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(statuses.pop(0))
            self.end_headers()

    def state_after_a_minute(customer: str) -> str:
        program["letter"].submit(customer, customer)
        driver.advance(60)
        return driver.coordinator.jobs.run("letter", customer).state

    monkeypatch.setenv("no_proxy", "*")
    with TCPServer(("127.0.0.1", 0), Letters) as server, tenure.local() as coordinator:
        url = f"http://127.0.0.1:{server.server_address[1]}"
        monkeypatch.setitem(sys.modules, "shop", mock.Mock(LETTERS_URL=url, coordinator=coordinator))
        program: dict[str, Any] = {}
        exec(examples("docs/jobs/recipes.md")["once"], program)
        with JobDriver(program["letter"], raise_errors=False) as driver:
            threading.Thread(target=server.serve_forever).start()
            try:
                assert [state_after_a_minute(name) for name in ("ada", "bob")] == ["done", "in_doubt"]
            finally:
                server.shutdown()
            server.server_close()
            assert state_after_a_minute("eve") == "waiting", "a refused connection is retried"
    assert not statuses


@pytest.mark.full
@pytest.mark.shows("S16")
@pytest.mark.parametrize("as_printed", [True, False], ids=["printed-retention", "default-retention"])
def test_monthly_ids_survive_an_early_extra_run_only_with_the_printed_retention(as_printed: bool) -> None:
    id, served, _ = rows("docs/jobs/recipes.md", "### Choose the ids")[-1]
    (days,) = re.findall(r"retention=timedelta\(days=(\d+)\)", served)
    sent = []
    with tenure.local() as coordinator:

        @tenure.job(coordinator, "statements", cron="0 2 28 * *")
        def statements(run: tenure.jobs.Run) -> None:
            statement.submit(eval(id.strip("`"), {"run": run, "customer": "ada"}))

        @tenure.job(coordinator, "statement", retention=timedelta(days=int(days) if as_printed else 7))
        def statement(run: tenure.jobs.Run) -> None:
            sent.append(run.id)

        with JobDriver([statements, statement]) as driver:
            while driver.now().day != 2:
                driver.advance(timedelta(days=1))
            sent.clear()
            driver.coordinator.jobs.run_now("statements")
            driver.advance(timedelta(days=28))
    assert len(sent) == (1 if as_printed else 2)
    assert len(set(sent)) == 1

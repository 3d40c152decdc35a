"""Runs the recipe in docs/jobs/recipes.md as printed, with Django, Stripe's SDK and SMTP."""

from __future__ import annotations

import re
import subprocess
import threading
from pathlib import Path

import pytest

import tenure
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tests.integrations.support_billing import servers_of
from tests.integrations.support_django import mail_settings, project
from tests.jobs.support_lost_writes import until
from tests.stores.support_postgresql import DurablePostgres, disconnect, promote
from tests.support import eventually
from tests.support.services import CARD, MailServer, StripeServer, running_stripe, stripe_variables

__all__ = ["project"]

CUSTOMERS = [f"cus_{number:04}" for number in range(150)]


@pytest.mark.shows("M20", "N15", "N17", "O23")
def test_invoices_are_paid_once_over_their_life(project: Path) -> None:
    new_card, transfer, disputed, refunded, pending, forgotten, regular = (f"cus_{n:04}" for n in range(7))
    with running_stripe() as stripe, MailServer() as mail:
        mail.start()
        with servers_of(project, mail_settings(mail.port), CUSTOMERS="7", **stripe_variables(stripe)) as servers:
            purchase = {"customer": regular, "payment_method": CARD, "confirm": "true", "off_session": "true"}
            stripe.answer(purchase, "a purchase without an invoice")
            stripe.declined = {new_card}
            stripe.without_card = {transfer}
            assert "unpaid: 2" in servers.run("python first.py")
            assert stripe.charged() == [disputed, refunded, pending, forgotten, regular, regular]
            assert stripe.requests.count(new_card) == 2

            payments = {each["customer"]: each for each in stripe.payments.values()}
            payments[disputed]["latest_charge"]["disputed"] = True
            payments[refunded]["latest_charge"]["refunded"] = True
            payments[pending]["status"] = "processing"
            stripe.declined = set()
            before = len(stripe.payments)
            stripe.requests.clear()
            assert "unpaid: 0" in servers.run("python later.py")
        assert sorted(stripe.requests) == [new_card, disputed, refunded, regular]
        assert len(stripe.payments) == before + 4
        assert mail.recipients() == ["0@example.com", "1@example.com"]


def test_repeat_keeps_the_key_of_a_charge_that_is_listed_before_it_ends(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def listing(query: dict[str, str]) -> object:
        unfinished = {"status": "requires_payment_method", "latest_charge": None}
        return {"object": "list", "data": [each | unfinished for each in stripe.payments.values()], "has_more": False}

    def lose_first_answer(form: dict[str, str], key: str) -> object:
        answer = StripeServer.answer(stripe, form, key)
        return answer if len(stripe.requests) > 1 else (504, {"error": {"message": "Gateway timeout"}})

    with running_stripe() as stripe:
        monkeypatch.setattr(stripe, "listing", listing)
        monkeypatch.setattr(stripe, "answer", lose_first_answer)
        settings = "stripe.max_network_retries = 0"
        with servers_of(project, settings, CUSTOMERS="1", **stripe_variables(stripe)) as servers:
            servers.run("python first.py", status=1)
            assert "unpaid: 0" in servers.run("python repeat.py")
        assert stripe.requests == ["cus_0000"] * 2
        assert stripe.charged() == ["cus_0000"]


@pytest.mark.shows("V21")
def test_new_card_is_charged_after_stripe_has_cleared_the_error_of_the_old_one(project: Path) -> None:
    with running_stripe() as stripe, servers_of(project, "", CUSTOMERS="1", **stripe_variables(stripe)) as servers:
        stripe.declined = {"cus_0000"}
        assert "unpaid: 1" in servers.run("python first.py")
        stripe.declined = set()
        # Any update of a payment does this, such as a note in its description.
        for payment in stripe.payments.values():
            payment["last_payment_error"] = None
        assert "unpaid: 0" in servers.run("python repeat.py")
        assert stripe.charged() == ["cus_0000"]


@pytest.mark.shows("V21")
@pytest.mark.parametrize(("minimum", "amount", "requests"), [(50, "0", 0), (50, "49", 0), (58, "55", 2)])
def test_invoice_below_the_minimum_charge_pages_nobody(project: Path, minimum: int, amount: str, requests: int) -> None:
    with running_stripe() as stripe:
        stripe.minimum = minimum
        with servers_of(project, "", CUSTOMERS="1", AMOUNT=amount, **stripe_variables(stripe)) as servers:
            printed = servers.run("python first.py")
        assert "unpaid: 1" in printed
        assert "declined" not in printed
        assert stripe.requests == ["cus_0000"] * requests, "at most one for each night"
        assert stripe.charged() == []


def test_two_nights_at_once_charge_an_invoice_once(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    both_have_looked = threading.Barrier(2)

    def listing(query: dict[str, str]) -> object:
        found = StripeServer.listing(stripe, query)
        both_have_looked.wait(60)
        return found

    with running_stripe() as stripe:
        monkeypatch.setattr(stripe, "listing", listing)
        with servers_of(project, "TENURE = {'CONNECT': 'local'}", CUSTOMERS="1", **stripe_variables(stripe)) as servers:
            servers.run("python overlap.py")
        assert stripe.requests == ["cus_0000"] * 2
        assert stripe.charged() == ["cus_0000"]


def count_paid(server: DurablePostgres) -> int:
    return len(server.execute("SELECT id FROM shop_invoice WHERE paid"))


def settings_for(primary: DurablePostgres, standby: DurablePostgres) -> str:
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "shop",
        "HOST": "127.0.0.1,127.0.0.1",
        "PORT": f"{primary.port},{standby.port}",
        "OPTIONS": {"target_session_attrs": "read-write"},
    }
    return f"DATABASES = {{'default': {database!r}}}\nTENURE = {{'CONNECT': 'database?grace=10'}}"


@pytest.mark.campaign
@pytest.mark.timeout(900)
@pytest.mark.shows("N17")
def test_three_workers_charge_once_through_kills_and_a_promotion_that_loses_writes(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # From each of these invoices on, charges take effect but get no answer until the worker has been killed.
    # They are further apart than the 48 runs that three workers execute at once.
    killed_at = {position: threading.Event() for position in (10, 70, 130)}
    workers: dict[int, subprocess.Popen[bytes]] = {}

    def start_worker() -> None:
        worker = servers.start("python manage.py tenure work")
        workers[worker.pid] = worker

    def answer_after_kill(form: dict[str, str], key: str) -> object:
        answer = StripeServer.answer(stripe, form, key)
        for position, killed in killed_at.items():
            if form["customer"] in dict(in_order[position:]):
                killed.wait(200)
        return answer

    def worker_that_charges(position: int) -> int:
        customer, invoice = in_order[position]
        eventually(lambda: customer in stripe.requests, 200, "the invoice is being charged")
        (run,) = (each for each in jobs.runs("bill") if each.args == (invoice,))
        stored = without_loop(JobStorage(coordinator).find("bill", run.id))
        assert stored is not None
        return int(str(stored.execution.node_id).rpartition(":")[2])

    def kill(pid: int, position: int) -> None:
        workers.pop(pid).kill()
        killed_at[position].set()
        start_worker()

    with (
        DurablePostgres().running() as primary,
        DurablePostgres(primary).running() as standby,
        running_stripe() as stripe,
    ):
        with (
            servers_of(
                project, settings_for(primary, standby), CUSTOMERS=str(len(CUSTOMERS)), **stripe_variables(stripe)
            ) as servers,
            tenure.connect(
                f"postgresql://shop@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres?grace=10"
            ) as coordinator,
        ):
            jobs = coordinator.jobs
            servers.run("python prepare.py")
            in_order = primary.execute(
                "SELECT stripe_id, i.id FROM shop_invoice i JOIN shop_customer c ON c.id = customer_id ORDER BY c.id"
            )
            monkeypatch.setattr(stripe, "answer", answer_after_kill)
            stripe.declined = {customer for customer, _ in in_order[5::20]}
            for _ in range(3):
                start_worker()
            eventually(lambda: "billing" in jobs.names(), 200, "the job is registered")
            jobs.run_now("billing")
            pid = worker_that_charges(10)
            disconnect(primary, standby)
            kill(pid, 10)
            pid = worker_that_charges(70)
            assert count_paid(primary) > count_paid(standby)
            primary.stop()
            kill(pid, 70)
            # From here on, only the list of payments protects the invoices whose column was lost.
            stripe.forget_keys()
            promote(standby)
            kill(worker_that_charges(130), 130)
            payable = len(CUSTOMERS) - len(stripe.declined)
            eventually(lambda: count_paid(standby) == payable, 200, "billing continues without an answer")

            shown = servers.run("python manage.py tenure incident", status=1)
            (suggested,) = re.findall(r"manage.py tenure incident --restored-to \S+Z", shown)
            servers.run(f"python {suggested} --yes")
            stripe.declined = set()
            jobs.run_now("billing")
            until(lambda: count_paid(standby) == len(CUSTOMERS), "the new cards are charged")
            until(lambda: not list(jobs.runs()) and not jobs.problems(), "nothing needs an operator")
        assert stripe.charged() == CUSTOMERS

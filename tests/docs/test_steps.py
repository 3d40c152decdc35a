"""Run the examples in docs/jobs/steps.md with the real Stripe package and SMTP client."""

from __future__ import annotations

import re
import signal
from pathlib import Path
from typing import get_args

import pytest

from tenure.jobs.admin.health import PROBLEM_KINDS
from tenure.jobs.model.records import State
from tests.docs.markdown import examples
from tests.docs.support_shop import open_shop
from tests.support import eventually
from tests.support.project_files import read

PROGRAMS = examples("docs/jobs/steps.md")
WHOLE_OBJECT = PROGRAMS["orders"].replace("=key).id", "=key)").replace("key_ttl=24 * 3600)", "key_ttl=24 * 3600).id")


@pytest.mark.parametrize(
    ("program", "repeated"),
    [
        pytest.param(PROGRAMS["orders"], [], id="id"),
        # The result cannot be stored, so the next worker repeats the Stripe request to get it.
        pytest.param(WHOLE_OBJECT, ["cus_001"], id="whole-object"),
    ],
)
def test_receipt_has_payment_id_after_kill_between_steps(program: str, repeated: list[str], tmp_path: Path) -> None:
    with open_shop(tmp_path, program, customers=1) as shop:
        shop.mail.start()
        first = shop.start_worker("HANGS_BEFORE_RECEIPT=cus_001")
        shop.submit_orders()

        def is_charge_saved() -> bool:
            run = shop.coordinator.jobs.run("orders", "cus_001")
            return [step.outcome for step in run.steps] == ["done"]

        eventually(is_charge_saved, 60)
        first.end(signal.SIGKILL)
        shop.start_worker()
        shop.wait_until_billed(shop.customers)
        assert sorted(shop.stripe.requests) == sorted(shop.customers + repeated)
        assert sorted((mail.to, mail.text) for mail in shop.mail.mails) == [
            (f"{payment['customer']}@example.com", f"Your payment is {payment['id']}.")
            for payment in shop.stripe.payments.values()
        ]


@pytest.mark.parametrize(("customers", "refused"), [(1, 1), pytest.param(300, 20, marks=pytest.mark.campaign)])
def test_receipts_are_sent_after_mail_server_outage(customers: int, refused: int, tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAMS["orders"], customers) as shop:
        jobs = shop.coordinator.jobs
        shop.start_worker()
        shop.submit_orders()
        eventually(
            lambda: sum("ConnectionRefusedError" in (run.error or "") for run in jobs.runs("orders")) >= refused,
            90,
            "receipts are refused",
        )
        shop.mail.start()
        shop.wait_until_billed(shop.customers)
        assert shop.mail.recipients() == [f"{customer}@example.com" for customer in shop.customers]


def test_order_is_charged_once_through_a_kill_and_a_declined_one_is_not_paid(tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAMS["orders"], customers=1) as shop:
        shop.mail.start()
        shop.stripe.hangs_for = "cus_001"
        shop.stripe.declined = {"cus_002"}
        first = shop.start_worker()
        shop.submit_orders()
        assert shop.stripe.hanging.wait(60)
        first.end(signal.SIGKILL)
        (submit,) = re.findall(r"`(fulfill.submit.*?)`", read("docs/jobs/steps.md"))
        shop.reader.save("checkout.py", f"from orders import fulfill\norder = 'cus_002'\n{submit}")
        shop.reader.run("python checkout.py")
        shop.start_worker()
        shop.wait_until_billed(shop.customers)
        assert sorted(shop.stripe.requests) == ["cus_001", "cus_001", "cus_002"]
        assert [path.stem for path in tmp_path.glob("*.paid")] == ["cus_001"]
        assert shop.mail.recipients() == ["cus_001@example.com"]


def test_timeout_frees_a_job_that_hangs_on_a_socket(tmp_path: Path) -> None:
    program = PROGRAMS["orders"].replace('"orders"', '"orders", timeout=3')
    with open_shop(tmp_path, program, customers=3) as shop:
        shop.mail.start()
        shop.stripe.hangs_for = "cus_002"
        worker = shop.start_worker()
        shop.submit_orders()
        shop.wait_until_billed(shop.customers)
        assert "job.abandoned" in worker.printed()
        worker.end(signal.SIGTERM)
        assert worker.process.returncode == 0


def test_cancel_frees_a_job_that_hangs_on_a_socket(tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAMS["orders"], customers=3) as shop:
        shop.mail.start()
        jobs, shop.stripe.hangs_for = shop.coordinator.jobs, "cus_001"
        worker = shop.start_worker()
        shop.submit_orders()
        assert shop.stripe.hanging.wait(60)
        jobs.cancel("orders", "cus_001")
        eventually(lambda: "job.abandoned" in worker.printed(), 60, "the worker abandons the call")
        assert jobs.run("orders", "cus_001").doubt is not None
        shop.wait_until_billed(shop.customers)
        worker.end(signal.SIGTERM)
        assert worker.process.returncode == 0


DRIVE_ONE_ORDER = """
from datetime import timedelta
from orders import fulfill
from tenure.testing import JobDriver

with JobDriver(fulfill, raise_errors=False) as driver:
    driver.run("order-1", "cus_001")
    driver.advance(timedelta(minutes=10))
    print("open:", [run.state for run in driver.coordinator.jobs.runs("orders")])
"""


def test_receipt_is_retried_until_the_server_may_have_accepted_it(tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAMS["orders"], customers=1) as shop:
        shop.mail.start()
        shop.mail.faults = ["busy", "early_close", "refused_recipient", "refused_message", "late_close"]
        shop.reader.save("drive.py", DRIVE_ONE_ORDER)
        assert "open: ['in_doubt']" in shop.reader.run("python drive.py")
        assert (shop.mail.faults, shop.mail.recipients()) == ([], ["cus_001@example.com"])


PENDING_DEBIT = """
import time
from pathlib import Path
from orders import fulfill
from tenure.testing import JobDriver

with JobDriver(fulfill, raise_errors=False) as driver:
    driver.run("order-1", "cus_001")
    driver.advance(3 * 24 * 3600)
    print("pending:", driver.coordinator.jobs.run("orders", "order-1").state, list(Path().glob("cus_001.*")))
    Path("pending").touch()
    while not Path("settled").exists():
        time.sleep(0.05)
    driver.advance(2 * 24 * 3600)
    print("settled:", driver.coordinator.jobs.run("orders", "order-1").state, len(list(Path().glob("cus_001.*"))))
"""


@pytest.mark.shows("O23")
def test_order_waits_for_a_pending_debit_and_is_charged_once(tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAMS["orders"], customers=1) as shop:
        shop.mail.start()
        shop.stripe.pending = {"cus_001"}
        shop.reader.save("drive.py", PENDING_DEBIT)
        driver = shop.reader.start("python drive.py")
        eventually((tmp_path / "pending").exists, 60, "three days have passed")
        (payment,) = shop.stripe.payments.values()
        assert payment["status"] == "processing"
        payment["status"] = "succeeded"
        (tmp_path / "settled").touch()
        assert driver.process.wait(60) == 0
        assert "pending: waiting []" in driver.printed()
        assert "settled: done 1" in driver.printed()
        assert shop.stripe.requests == ["cus_001"]


def test_documented_unit_test_passes_without_server(tmp_path: Path) -> None:
    with open_shop(tmp_path, PROGRAMS["orders"], customers=3) as shop:
        shop.reader.save("test_orders.py", PROGRAMS["test_orders"])
        test = "import test_orders; test_orders.test_an_order_is_charged_once()"
        shop.reader.run(f"TENURE_CONNECT=127.0.0.1:1 python -c '{test}'")
        assert not shop.stripe.requests


def test_docs_list_every_state_and_problem_kind() -> None:
    page, diagram = read("docs/jobs.md") + read("docs/monitoring.md"), read("docs/images/run-states.svg")
    assert [
        name for name in (*get_args(State), *PROBLEM_KINDS) if not re.search(rf"^\| [^|]*`{name}`", page, re.M)
    ] == []
    assert set(re.findall(r'data-to="(\w+)"', diagram)) == set(get_args(State))

"""The environment for the payment examples: a ``shop`` module, a Raft node, a fake Stripe and a mail server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import tenure
from tests.docs.markdown import mail_helper
from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.support.services import CONFIGURE_STRIPE, MailServer, StripeServer, running_stripe, stripe_variables

SHOP = """
import threading
from pathlib import Path

MAIL_SERVER = os.environ["MAIL_SERVER"]
CUSTOMERS = [f"cus_{number:03}" for number in range(1, int(os.environ["CUSTOMERS"]) + 1)]

# Each customer has one order, which has the customer's id.
def payment_for(order):
    return {"customer": order, "amount": 900, "currency": "usd", "payment_method": "pm_card"}

def mark_paid(order):
    Path(f"{order}.paid").touch()

def email_of(customer):
    if customer == os.environ.get("HANGS_BEFORE_RECEIPT"):
        threading.Event().wait()
    return f"{customer}@example.com"
"""


@dataclass
class Shop:
    customers: list[str]
    reader: Reader
    coordinator: tenure.Coordinator
    stripe: StripeServer
    mail: MailServer

    def start_worker(self, variables: str = "") -> Terminal:
        worker = self.reader.start(f"exec env {variables} python orders.py")
        eventually(self.coordinator.jobs.names, 60, "the job is registered")
        return worker

    def submit_orders(self) -> None:
        for order in self.customers:
            self.coordinator.jobs.submit("orders", order, order)

    def wait_until_billed(self, customers: list[str]) -> None:
        """Wait until all runs have finished and exactly these customers have been charged, once each."""
        jobs = self.coordinator.jobs
        eventually(lambda: self.stripe.charged() == customers, 90, "each customer is charged once")
        eventually(lambda: not list(jobs.runs()), 90, "all runs have finished")
        assert self.stripe.charged() == customers


@contextmanager
def open_shop(directory: Path, program: str, customers: int) -> Iterator[Shop]:
    """Set up the environment and save ``program`` as ``orders.py``. The test must start the mail server itself."""
    with (
        running_stripe() as stripe,
        MailServer() as mail,
        NodeGroup(directory, 1) as group,
        tenure.connect(group.endpoints) as coordinator,
        Reader(
            directory,
            TENURE_CONNECT=group.endpoints,
            MAIL_SERVER=mail.address,
            CUSTOMERS=str(customers),
            **stripe_variables(stripe),
        ) as reader,
    ):
        reader.save("shop.py", CONFIGURE_STRIPE + SHOP)
        reader.save("mailer.py", mail_helper()["mailer.py"])
        reader.save("orders.py", program)
        yield Shop([f"cus_{number:03}" for number in range(1, customers + 1)], reader, coordinator, stripe, mail)

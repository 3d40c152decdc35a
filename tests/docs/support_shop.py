"""The environment for the billing examples: a ``shop`` module, a Raft node, a fake Stripe and a mail server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import tenure
from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.support.services import CONFIGURE_STRIPE, MailServer, StripeServer, running_stripe, stripe_variables

SHOP = """
import threading
from pathlib import Path

MAIL_SERVER = os.environ["MAIL_SERVER"]
INVOICES = [f"january-{number:03}" for number in range(1, int(os.environ["CUSTOMERS"]) + 1)]

def unpaid(run, after):
    return [each for each in sorted(INVOICES) if each > (after or "") and not Path(f"{each}.paid").exists()][:10]

def order_for(invoice):
    return {"customer": f"cus_{invoice[-3:]}", "amount": 900, "currency": "usd", "confirm": True}

def mark_paid(invoice):
    Path(f"{invoice}.paid").touch()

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
        worker = self.reader.start(f"exec env {variables} python billing.py")
        eventually(lambda: "billing" in self.coordinator.jobs.names(), 60, "the job is registered")
        return worker

    def wait_until_billed(self, customers: list[str]) -> None:
        """Wait until all runs have finished and exactly these customers have been charged, once each."""
        jobs = self.coordinator.jobs
        eventually(lambda: self.stripe.charged() == customers, 90, "each customer is charged once")
        eventually(lambda: not list(jobs.runs("billing")), 90, "all runs have finished")
        assert self.stripe.charged() == customers


@contextmanager
def open_shop(directory: Path, program: str, customers: int) -> Iterator[Shop]:
    """Set up the environment and save ``program`` as ``billing.py``. The test must start the mail server itself."""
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
        reader.save("billing.py", program)
        yield Shop([f"cus_{number:03}" for number in range(1, customers + 1)], reader, coordinator, stripe, mail)

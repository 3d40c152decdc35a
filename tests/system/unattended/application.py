"""The application under test: a run for each customer every "night", for each unpaid invoice, and for each order."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import tenure
from tenure.jobs import Job, Run
from tests.system.billing.shop import Shop, TooManyRequests
from tests.system.unattended.invoices import Invoices

# The service records orders under tenant 0, and each night's charges under the number of that night.
ORDERS = 0
# Invoices have a tenant of their own. Invoice N is charged to account -N, so the service counts it whatever its key.
INVOICES = -1
INVOICES_EVERY_S = 1


@dataclass(frozen=True, kw_only=True)
class NightlyShop(Shop):
    """The application's settings.

    ``night_s`` is the time between nightly runs. ``timeout_s`` is the jobs' timeout, which is the only limit on a
    hanging call.
    """

    call_timeout: float | None = None
    timeout_s: float
    night_s: int
    customers_per_night: int
    invoices: Invoices

    def night_at(self, timestamp: float) -> int:
        return int(timestamp // self.night_s)

    def accounts(self, night: int) -> range:
        """Return the account numbers for one night's charges. They are far higher than any order number."""
        return range(night * self.customers_per_night, (night + 1) * self.customers_per_night)


def declare(coordinator: tenure.Coordinator, shop: NightlyShop) -> dict[str, Job]:
    """Return the jobs for nights, orders and invoices. Without ``billing_only``, orders have a step without a key."""
    job = partial(
        tenure.job,
        coordinator,
        version=shop.release,
        lease_time=shop.lease,
        backoff=(0.2, 5),
        concurrency=shop.concurrency,
        timeout=shop.timeout_s,
    )
    key_ttl = timedelta(days=1)

    def post(effect: str, tenant: int, customer: int, key: str) -> int:
        try:
            return shop.post(effect, tenant, customer, key)
        except TooManyRequests as refusal:
            raise tenure.NotDone(retry_after=refusal.retry_after) from refusal

    @job("nights", every=shop.night_s, catch_up="all")
    def nights(run: Run) -> None:
        assert run.due is not None
        night = shop.night_at(run.due.timestamp())
        nightly.submit_many((f"{run.id}:{account}", night, account) for account in shop.accounts(night))

    @job("nightly")
    def nightly(run: Run, night: int, account: int) -> None:
        run.step("charge", partial(post, "charge", night, account), key_ttl=key_ttl)

    @job("orders")
    def orders(run: Run, order: int) -> None:
        run.step("charge", partial(post, "charge", ORDERS, order), key_ttl=key_ttl)
        if not shop.billing_only:
            # Each attempt sends a different key, so the service counts every repetition.
            run.step("receipt", lambda key: post("receipt", ORDERS, order, f"{key}-{run.token}"))

    @job("unpaid", every=INVOICES_EVERY_S)
    def unpaid(run: Run) -> None:
        collect.submit_many((invoice, invoice) for invoice in shop.invoices.unpaid())

    @job("invoices")
    def collect(run: Run, invoice: int) -> None:
        run.step("charge", partial(post, "charge", INVOICES, -invoice), key_ttl=key_ttl)
        shop.invoices.mark_paid(invoice)

    jobs: list[Job] = [nights, nightly, orders, unpaid, collect]
    return {each.name: each for each in jobs}


def work(shop: NightlyShop) -> None:
    coordinator = tenure.connect(shop.connect, wait=False)
    tenure.serve(coordinator, *declare(coordinator, shop).values())

"""The application on tenure. Release 2 adds a step that sends a receipt."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial

import tenure
from tenure.jobs import Run
from tests.system.billing.shop import Shop


def work(shop: Shop) -> None:
    coordinator = tenure.connect(shop.connect, wait=False)
    job = partial(
        tenure.job,
        coordinator,
        version=shop.release,
        lease_time=shop.lease,
        concurrency=shop.concurrency,
        backoff=(0.1, 1),
    )
    key_ttl = 24 * 3600 if shop.keys else 0

    @job("billing")
    def billing(run: Run, tenant: int) -> None:
        bill.submit_many((f"{run.id}:{customer}", tenant, customer) for customer in customers_of(shop, tenant))

    @job("bill")
    def bill(run: Run, tenant: int, customer: int) -> None:
        charge = run.step("charge", lambda key: shop.post("charge", tenant, customer, key), key_ttl=key_ttl)
        if shop.release == 2:
            run.step("receipt", lambda key: shop.post("receipt", tenant, customer, key), key_ttl=key_ttl)
        shop.invoice(charge, customer)

    @job("new-tenants", every=1)
    def find_tenants(run: Run) -> None:
        for tenant in shop.sql("SELECT id FROM tenants WHERE NOT submitted"):
            billing.submit(str(tenant), tenant)
            shop.sql("UPDATE tenants SET submitted = true WHERE id = %s", tenant)

    def writer(name: str) -> tenure.jobs.Job:
        return job(name, every=shop.lease, resources=["totals"])(lambda run: add_one(shop, name))

    writers = map(writer, () if shop.billing_only else ("aggregate", "backfill"))
    tenure.serve(coordinator, billing, bill, find_tenants, *writers)


def customers_of(shop: Shop, tenant: int) -> Iterator[int]:
    after = None
    while page := shop.customers(tenant, after):
        yield from page
        after = page[-1]


def add_one(shop: Shop, job: str) -> None:
    """Increment the total with a slow read-modify-write. A lost update leaves it below the number of writes."""
    token = tenure.assert_leader("totals").token
    for total in shop.sql("UPDATE totals SET token = %s WHERE token <= %s RETURNING total", token, token):
        time.sleep(0.1)
        write = "UPDATE totals SET total = %s WHERE token <= %s RETURNING total"
        shop.sql(f"WITH written AS ({write}) INSERT INTO writes SELECT %s FROM written", total + 1, token, job)

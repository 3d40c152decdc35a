"""The application with redis-py's ``Lock``: a lock with a timeout for each tenant, renewed before each customer.

A lock remembers no progress. So the newest invoice is the cursor, and the customer's number is the idempotency key.
"""

from __future__ import annotations

import logging
import threading
import time

import redis

from bench.billing.shop import AT_ONCE, Shop

# As often as a blocking ``Lock`` asks by default.
SLEEP_S = 0.1
CURSOR = "SELECT max(customer) FROM invoices JOIN customers ON id = customer WHERE tenant = %s"


def work(shop: Shop) -> None:
    client = redis.Redis.from_url(shop.connect)

    def bill(tenant: int) -> None:
        lock = client.lock(f"billing/{tenant}", timeout=shop.lease)
        if not lock.acquire(blocking=False):
            return
        try:
            (after,) = shop.sql(CURSOR, tenant)
            while page := shop.customers(tenant, after):
                for customer in page:
                    lock.reacquire()
                    shop.invoice(shop.post("charge", tenant, customer, f"charge-{customer}"), customer)
                after = page[-1]
            shop.sql("UPDATE tenants SET finished = true WHERE id = %s", tenant)
        finally:
            lock.release()

    def loop() -> None:
        while True:
            for tenant in shop.sql("SELECT id FROM tenants WHERE NOT finished ORDER BY id"):
                try:
                    bill(tenant)
                except (redis.RedisError, OSError) as error:
                    logging.getLogger(__name__).warning("tenant %d: %r", tenant, error)
            time.sleep(SLEEP_S)

    for _ in range(AT_ONCE - 1):
        threading.Thread(target=loop, daemon=True).start()
    loop()

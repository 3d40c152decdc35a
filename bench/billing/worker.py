"""``python -m bench.billing.worker DATABASE PORT RELEASE KEY_LASTS LEASE``: the application, as a user of tenure writes it.

It finds its coordinator in ``TENURE_CONNECT``. SIGUSR1 cuts it off for two lease times.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from http.client import HTTPConnection
from typing import Any

import psycopg

import tenure
from bench.billing.cut_off import Network
from tenure.jobs import Run

DATABASE, PORT, RELEASE, KEY_LASTS, LEASE = sys.argv[1], *map(int, sys.argv[2:6])
OPTIONS = tenure.JobOptions(lease_time=LEASE, poll=0.2, backoff=(0.1, 1))

logging.basicConfig(level=logging.WARNING, format=f"%(asctime)s {os.getpid()} %(message)s")
network = Network(spared=PORT)
signal.signal(signal.SIGUSR1, lambda number, frame: network.cut(2 * LEASE))
coordinator = tenure.connect(wait=False)
mine = threading.local()


def sql(statement: str, *values: object) -> list[Any]:
    """Each statement is a transaction, so a frozen worker holds no row locks. Returns the first column."""
    if not hasattr(mine, "database") or mine.database.closed:
        mine.database = psycopg.connect(DATABASE, autocommit=True)
    cursor = mine.database.execute(statement, values)
    return [row[0] for row in cursor] if cursor.description else []


def charge(tenant: int, customer: int, key: str) -> int:
    connection = HTTPConnection("127.0.0.1", PORT, timeout=30)
    try:
        connection.request("POST", f"/{tenant}/{customer}/{os.getpid()}/{key}")
        return int(connection.getresponse().read())
    finally:
        connection.close()


def customers(run: Run, after: int | None) -> list[int]:
    return sql("SELECT id FROM customers WHERE tenant = %s AND id > %s AND NOT gone ORDER BY id LIMIT 10", run.args[0], after or 0)


@tenure.job(coordinator, "billing", each=customers, version=RELEASE, options=OPTIONS)
def bill(run: Run, customer: int) -> None:
    number = run.step("charge", lambda key: charge(run.args[0], customer, key), key_lasts=KEY_LASTS)
    sql("INSERT INTO invoices VALUES (%s, %s, %s) ON CONFLICT DO NOTHING", number, customer, RELEASE)


@tenure.job(coordinator, "new-tenants", every=1, catch_up="latest", version=RELEASE, options=OPTIONS)
def find_tenants(run: Run) -> None:
    for tenant in sql("SELECT id FROM tenants WHERE NOT submitted"):
        bill.submit(str(tenant), tenant)
        sql("UPDATE tenants SET submitted = true WHERE id = %s", tenant)


def add_one(run: Run, job: str) -> None:
    """Read, think, write. If two of these overlap and both write, the total ends below the number of writes."""
    token = tenure.assert_leader("totals").token
    for total in sql("UPDATE totals SET token = %s WHERE token <= %s RETURNING total", token, token):
        time.sleep(0.1)
        write = "UPDATE totals SET total = %s WHERE token <= %s RETURNING total"
        sql(f"WITH written AS ({write}) INSERT INTO writes SELECT %s FROM written", total + 1, token, job)


def writer(name: str) -> object:
    declare = tenure.job(coordinator, name, every=1, catch_up="latest", resources=["totals"], version=RELEASE, options=OPTIONS)
    return declare(lambda run: add_one(run, name))


tenure.serve(coordinator, bill, find_tenants, writer("aggregate"), writer("backfill"))

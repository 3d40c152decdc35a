"""Charge 40 orders and email their receipts while workers are being killed."""

import os
import time

from stage import run, sql, three_workers

import tenure
from tenure.testing import eventually

SCHEMA = """
CREATE TABLE charges (key TEXT UNIQUE, order_id, pid);
CREATE TABLE mails (key TEXT, order_id, pid);
"""


def charge(order_id, key):
    """Simulate a payment service that deduplicates charges by idempotency key."""
    sql("INSERT OR IGNORE INTO charges VALUES (?, ?, ?)", key, order_id, os.getpid())
    time.sleep(0.02)


def mail(order_id, key):
    """Simulate a mail server, which does not detect duplicates."""
    sql("INSERT INTO mails VALUES (?, ?, ?)", key, order_id, os.getpid())
    time.sleep(0.02)


def work():
    coordinator = tenure.connect()

    @tenure.job(coordinator, "orders", concurrency=1, lease_time=4)
    def fulfill(run, order_id):
        run.step("charge", lambda key: charge(order_id, key), key_ttl=24 * 3600)
        # With a real mail server, open the connection before this step, as welcome_mail.py does.
        run.step("receipt", lambda key: mail(order_id, key), retry_on=(ConnectionRefusedError,))

    # Every worker submits the same ids, so each order has only one run.
    for order_id in range(1, 41):
        fulfill.submit(f"order-{order_id}", order_id)
    tenure.serve(coordinator, fulfill)


def resolve_doubts(jobs):
    """Resolve in-doubt runs from the mail server's log, as an operator would with ``tenure jobs resolve``.

    Returns True once all runs have finished.
    """
    runs = list(jobs.runs("orders"))
    for state in runs:
        if doubt := state.doubt:
            sent = bool(sql("SELECT 1 FROM mails WHERE key = ?", doubt.key))
            jobs.resolve("orders", state.id, done=sent, result=None, token=doubt.token)
    return not runs and bool(sql("SELECT 1 FROM mails WHERE order_id = 40"))


def show():
    with three_workers(SCHEMA) as workers, tenure.connect() as coordinator:
        workers.kill("SELECT pid FROM charges WHERE order_id >= 10")
        workers.kill("SELECT pid FROM mails WHERE order_id >= 20")
        eventually(lambda: resolve_doubts(coordinator.jobs), 60, "all orders are fulfilled")
        for table in ("charges", "mails"):
            print(*sql(f"SELECT count(*) || ' {table} for ' || count(DISTINCT order_id) || ' orders' FROM {table}"))


run(work, show)

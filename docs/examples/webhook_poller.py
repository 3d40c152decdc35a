"""Deliver the rows of an outbox table as webhooks while workers are being killed.

One receiver always responds with 404, so its webhook fails permanently.
"""

import os
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from stage import run, sql, three_workers, wait_for

import tenure
from tenure.testing import eventually

SCHEMA = """
CREATE TABLE webhooks (id TEXT PRIMARY KEY DEFAULT (hex(randomblob(16))), url, body, sent DEFAULT 0);
CREATE TABLE received (key TEXT UNIQUE, body, pid);
"""


def post(url, body, key):
    request = Request(url, body.encode(), {"Idempotency-Key": key, "Sender": str(os.getpid())})
    try:
        urlopen(request, timeout=10).close()
    except HTTPError as error:
        if error.code < 500:
            raise tenure.NotDone(f"status {error.code}") from error
        raise


def work():
    coordinator = tenure.connect()

    # Each row gets its own run, so the table needs no columns for locking or for counting attempts.
    @tenure.job(coordinator, "webhook", max_attempts=4, backoff=(0.05, 0.2), concurrency=2, lease_time=4)
    def deliver(run, pk):
        for url in sql("SELECT url FROM webhooks WHERE id = ? AND NOT sent", pk):
            (body,) = sql("SELECT body FROM webhooks WHERE id = ?", pk)
            # Deliver at least once, always with the same idempotency key, so that the receiver can drop duplicates.
            run.step("post", lambda key, url=url, body=body: post(url, body, key), at_least_once=True)
            sql("UPDATE webhooks SET sent = 1 WHERE id = ?", pk)

    @tenure.scheduled(coordinator, "outbox", every=1, lease_time=4)
    def poll(due):
        for pk in sql("SELECT id FROM webhooks WHERE NOT sent"):
            # This is a no-op if the row already has a run, even a failed one. The row's id is random, because a
            # database that is reset or restored would issue a serial number again.
            deliver.submit(pk, pk)

    tenure.serve(coordinator, deliver, poll)


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if self.path == "/shop":
            sql(
                "INSERT OR IGNORE INTO received VALUES (?, ?, ?)",
                self.headers["Idempotency-Key"],
                body,
                int(self.headers["Sender"]),
            )
            time.sleep(0.1)
        self.send_response(204 if self.path == "/shop" else 404)
        self.end_headers()

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *args):
        """Suppress the request log."""


def show():
    with (
        ThreadingTCPServer(("127.0.0.1", 0), Receiver) as server,
        three_workers(SCHEMA) as workers,
        tenure.connect() as coordinator,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        insert = "INSERT INTO webhooks (url, body) VALUES (?, ?)"
        site = f"http://127.0.0.1:{server.server_address[1]}"
        # A real application would insert each row in the transaction that creates the order.
        for order in range(30):
            sql(insert, f"{site}/shop", f"order {order}")
        workers.kill("SELECT pid FROM received WHERE rowid >= 5")
        workers.kill("SELECT pid FROM received WHERE rowid >= 15")
        sql(insert, f"{site}/gone", "order 30")
        wait_for("SELECT sum(sent) = 30 FROM webhooks")
        print(*sql("SELECT count(*) || ' webhooks received for ' || count(DISTINCT body) || ' orders' FROM received"))
        eventually(lambda: list(coordinator.jobs.runs("webhook", state="failed")), 60, "the last webhook has failed")
        for failed in coordinator.jobs.runs("webhook", state="failed"):
            (body,) = sql("SELECT body FROM webhooks WHERE id = ?", failed.id)
            print(f"the webhook for {body} failed after {failed.attempts} attempts: {failed.error}")
        server.shutdown()


run(work, show)

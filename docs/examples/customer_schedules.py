"""Send reports on schedules that customers edit at run time, while workers are being killed."""

import os
import time
from datetime import datetime, timezone
from zoneinfo import ZoneInfo

from cronsim import CronSim
from stage import database, run, sql, three_workers, wait_for

import tenure
from tenure.testing import eventually

SCHEMA = """
CREATE TABLE schedules (customer TEXT PRIMARY KEY, cron, zone, next_run);
CREATE TABLE reports (key TEXT UNIQUE, customer, due, pid);
CREATE TABLE clock AS SELECT 0 AS now;
"""


def now():
    """Replace time.time() with a simulated clock, so that the example can skip ahead by a week."""
    return sql("SELECT now FROM clock")[0]


def send_report(customer, due, key):
    """Simulate a service that deduplicates requests by idempotency key."""
    sql("INSERT OR IGNORE INTO reports VALUES (?, ?, ?, ?)", key, customer, due.isoformat(), os.getpid())
    time.sleep(0.1)


def next_time(cron, zone, after):
    times = CronSim(cron, datetime.fromtimestamp(after, ZoneInfo(zone)))
    # In the hour that daylight saving time repeats, the first of these times can be in the past.
    return next(int(each.timestamp()) for each in times if each.timestamp() > after)


def save_schedule(customer, cron, zone):
    """Save a schedule from your settings page. Raises if the cron expression or time zone is invalid."""
    sql("INSERT OR REPLACE INTO schedules VALUES (?, ?, ?, ?)", customer, cron, zone, next_time(cron, zone, now()))


def work():
    coordinator = tenure.connect()

    @tenure.job(coordinator, "report", lease_time=4)
    def report(run, customer, due):
        run.step("send", lambda key: send_report(customer, due, key), at_least_once=True)

    # In production, every=60 is enough.
    @tenure.scheduled(coordinator, "due-reports", every=0.2, lease_time=4)
    def submit_due_reports(_):
        with database() as connection:
            rows = connection.execute("SELECT * FROM schedules WHERE next_run <= ?", [now()]).fetchall()
        for customer, cron, zone, due in rows:
            # Submit before updating the row. After a crash in between, submitting the same id again is a no-op.
            report.submit(f"{customer}-{due}", customer, datetime.fromtimestamp(due, timezone.utc))
            # This catches up on every missed time. To skip them, pass now() instead of due.
            following = next_time(cron, zone, due)
            # Update the row only if the customer has not edited it in the meantime.
            unchanged = "customer = ? AND cron = ? AND zone = ? AND next_run = ?"
            sql(f"UPDATE schedules SET next_run = ? WHERE {unchanged}", following, customer, cron, zone, due)

    tenure.serve(coordinator, report, submit_due_reports)


def set_clock(day):
    sql("UPDATE clock SET now = ?", datetime(2026, 6, day, tzinfo=timezone.utc).timestamp())


def show():
    with three_workers(SCHEMA) as workers, tenure.connect() as coordinator:

        def skip_to(day):
            (before,) = sql("SELECT count(*) FROM reports")
            set_clock(day)
            workers.kill(f"SELECT pid FROM reports WHERE rowid > {before + 2}")
            wait_for("SELECT min(next_run) > (SELECT now FROM clock) FROM schedules")
            eventually(lambda: not list(coordinator.jobs.runs("report")), 60, "all reports are sent")

        set_clock(1)
        save_schedule("acme", "0 9 * * *", "Europe/Berlin")
        save_schedule("globex", "0 9 * * MON", "America/New_York")
        skip_to(8)
        save_schedule("globex", "0 9,17 * * *", "America/New_York")
        skip_to(15)
        for customer in ("acme", "globex"):
            times = sql("SELECT due FROM reports WHERE customer = ?", customer)
            print(f"{customer}: {len(times)} reports for {len(set(times))} times")


run(work, show)

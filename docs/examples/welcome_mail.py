"""Send a welcome email and a reminder three days later, despite a mail server outage and killed workers."""

import os
import time
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from smtplib import SMTPConnectError

from stage import run, sql, three_workers

import tenure
from tenure.testing import eventually

SCHEMA = """
CREATE TABLE outage AS SELECT 1;
CREATE TABLE logins (user);
CREATE TABLE mails (key TEXT, user, subject, pid);
"""


@contextmanager
def connect():
    """Simulate smtplib.SMTP(host, timeout=30)."""
    if sql("SELECT 1 FROM outage"):
        raise SMTPConnectError(421, "Service not available")
    yield deliver


def deliver(user, subject, key):
    """Simulate sendmail, which does not detect duplicates."""
    sql("INSERT INTO mails VALUES (?, ?, ?, ?)", key, user, subject, os.getpid())
    time.sleep(0.05)


def send(run, user, subject):
    # Connect before the step, because errors outside a step are always safe to retry.
    with connect() as sendmail:
        # With a real server, call this through the helper in docs/jobs/steps.md, which handles refusals.
        run.step("mail", lambda key: sendmail(user, subject, key))


def work():
    coordinator = tenure.connect()

    @tenure.job(coordinator, "welcome", lease_time=4)
    def welcome(run, user):
        send(run, user, "welcome")
        # This needs no step, because submitting the same id again is a no-op.
        remind.submit(user, user, delay=timedelta(days=3))

    @tenure.job(coordinator, "reminder", lease_time=4)
    def remind(run, user):
        # Check for a login when the reminder is due, so that the login code does not have to cancel the run.
        if not sql("SELECT 1 FROM logins WHERE user = ?", user):
            send(run, user, "reminder")

    tenure.serve(coordinator, welcome, remind)


def finish(jobs, name):
    """Wait for all runs of a job to finish.

    Killing a worker while it sends an email leaves the run in doubt. Resolve such runs from the mail server's log, as
    an operator would.
    """

    def resolve_doubts():
        runs = list(jobs.runs(name))
        for state in runs:
            if doubt := state.doubt:
                sent = bool(sql("SELECT 1 FROM mails WHERE key = ?", doubt.key))
                jobs.resolve(name, state.id, done=sent, result=None, token=doubt.token)
        return not runs

    eventually(resolve_doubts, 60, f"all runs of {name} have finished")
    users = sql("SELECT user FROM mails WHERE subject = ?", name)
    print(f"{len(users)} {name} mails for {len(set(users))} users")


def show():
    with three_workers(SCHEMA) as workers, tenure.connect() as coordinator:
        jobs = coordinator.jobs
        eventually(lambda: "welcome" in jobs.names(), 60, "a worker has started")
        # A sign-up view would make this call, which needs only the job's name and not its code.
        for user in range(20):
            jobs.submit("welcome", user, user)
        eventually(lambda: any(state.error for state in jobs.runs("welcome")), 60, "a mail is refused")
        sql("DELETE FROM outage")
        workers.kill("SELECT pid FROM mails WHERE rowid >= 5")
        finish(jobs, "welcome")

        reminders = list(jobs.runs("reminder", state="scheduled"))
        (days,) = {round((state.due - datetime.now(timezone.utc)) / timedelta(days=1)) for state in reminders}
        print(f"{len(reminders)} reminders are due in {days} days")
        sql("INSERT INTO logins VALUES (0), (1), (2), (3), (4)")
        # Start the reminders now instead of waiting three days.
        for state in reminders:
            jobs.retry("reminder", state.id)
        workers.kill("SELECT pid FROM mails WHERE subject = 'reminder'")
        finish(jobs, "reminder")


run(work, show)

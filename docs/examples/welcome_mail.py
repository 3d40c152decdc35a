"""Sends a welcome mail, and a reminder three days later, while the mail server is down and workers are killed."""

import os
import time
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from smtplib import SMTPConnectError, SMTPRecipientsRefused, SMTPSenderRefused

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
    """Stands for smtplib.SMTP(host, timeout=30)."""
    if sql("SELECT 1 FROM outage"):
        raise SMTPConnectError(421, "Service not available")
    yield deliver


def deliver(user, subject, key):
    """Stands for sendmail. It sends whatever it gets."""
    sql("INSERT INTO mails VALUES (?, ?, ?, ?)", key, user, subject, os.getpid())
    time.sleep(0.05)


def send(run, user, subject):
    # Connect before the step, where every error is simply retried.
    with connect() as sendmail:
        run.step("mail", lambda key: sendmail(user, subject, key), retry_on=(SMTPSenderRefused, SMTPRecipientsRefused))


def work():
    coordinator = tenure.connect()

    @tenure.job(coordinator, "welcome")
    def welcome(run, user):
        send(run, user, "welcome")
        # This needs no step, because submitting the same id again changes nothing.
        remind.submit(user, user, delay=timedelta(days=3))

    @tenure.job(coordinator, "reminder")
    def remind(run, user):
        # Decide when the time has come. Then a login does not have to cancel anything.
        if not sql("SELECT 1 FROM logins WHERE user = ?", user):
            send(run, user, "reminder")

    tenure.serve(coordinator, welcome, remind)


def finish(jobs, name):
    """Wait for all runs of a job. A kill during a mail leaves a doubt, which a person resolves from the mail server's log."""

    def resolve_doubts():
        runs = list(jobs.runs(name))
        for state in runs:
            if doubt := state.doubt:
                sent = bool(sql("SELECT 1 FROM mails WHERE key = ?", doubt.key))
                jobs.resolve(name, state.id, done=sent, token=doubt.token)
        return not runs

    eventually(resolve_doubts, 60, f"all runs of {name} have finished")
    users = sql("SELECT user FROM mails WHERE subject = ?", name)
    print(f"{len(users)} {name} mails for {len(set(users))} users")


def show():
    with three_workers(SCHEMA) as workers, tenure.connect() as coordinator:
        jobs = coordinator.jobs
        eventually(lambda: "welcome" in jobs.names(), 60, "a worker has started")
        # The sign-up page does this. It needs only the job's name.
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
        # Instead of waiting for three days, start them now.
        for state in reminders:
            jobs.retry("reminder", state.id)
        workers.kill("SELECT pid FROM mails WHERE subject = 'reminder'")
        finish(jobs, "reminder")


run(work, show)

"""Runs a command each night. The command is killed with all its children when it times out, and when its worker dies.

A worker that is frozen cannot kill anything, so its command may still run beside the next attempt.
"""

import fcntl
import os
import subprocess
import sys

from stage import run, sql, three_workers, wait_for

import tenure
from tenure.testing import eventually

SCHEMA = """
CREATE TABLE outage AS SELECT 1;
CREATE TABLE starts (worker);
CREATE TABLE backups (night TEXT PRIMARY KEY);
"""
# Stands for pg_dump. It hangs during an outage. Its file lock lets this example see whether it is still alive.
BACKUP = """
import fcntl, os, sqlite3, sys, time
path = os.environ["EXAMPLE_DATABASE"]
fcntl.flock(alive := open(path + ".alive", "w"), fcntl.LOCK_SH)
db = sqlite3.connect(path, timeout=30, isolation_level=None)
db.execute("INSERT INTO starts VALUES (?)", [os.getppid()])
if db.execute("SELECT 1 FROM outage").fetchall():
    time.sleep(600)
db.execute("INSERT OR REPLACE INTO backups VALUES (?)", [sys.argv[1]])
"""
# A background shell waits until its standard input is closed, and then kills the command's whole process group.
# The operating system closes that pipe even if the worker gets SIGKILL, so no orphan continues beside the next attempt.
WATCHDOG = 'exec 3<&0; (read -r line <&3; kill -s KILL 0) & exec "$@" </dev/null 3<&-'


def run_command(run, *command):
    # Leaving the block closes the pipe.
    with subprocess.Popen(
        ["sh", "-c", WATCHDOG, "sh", *command], stdin=subprocess.PIPE, start_new_session=True
    ) as child:
        # The lease ends after the job's timeout, after cancel, and when this worker is cut off.
        while child.poll() is None and not run.lease.lost.wait(0.1):
            pass
    if child.returncode:
        raise subprocess.CalledProcessError(child.returncode, command)


def work():
    coordinator = tenure.connect()

    # A backup can safely be repeated, so it needs no step. In production, the timeout might be an hour.
    @tenure.job(coordinator, "backup", cron="0 3 * * *", timeout=2, backoff=(0.1, 1))
    def backup(run):
        run_command(run, sys.executable, "-c", BACKUP, run.id)

    tenure.serve(coordinator, backup)


def all_commands_have_ended():
    with open(os.environ["EXAMPLE_DATABASE"] + ".alive", "w") as alive:
        try:
            fcntl.flock(alive, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


def show():
    with three_workers(SCHEMA) as workers, tenure.connect() as coordinator:
        jobs, errors = coordinator.jobs, set()

        def has_timed_out():
            errors.update(state.error for state in jobs.runs("backup") if "TimeoutError" in (state.error or ""))
            return errors

        eventually(lambda: "backup" in jobs.names(), 60, "a worker has started")
        jobs.run_now("backup")
        workers.kill("SELECT worker FROM starts")
        eventually(has_timed_out, 60, "an attempt times out")
        print(*errors)
        sql("DELETE FROM outage")
        wait_for("SELECT count(*) FROM backups")
        print("the backup was written")
        eventually(all_commands_have_ended, 60, "all commands have ended")
        print("no command is still running")


run(work, show)

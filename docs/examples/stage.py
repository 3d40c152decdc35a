"""Shared setup for the examples: a database, a Raft node and three workers that can be killed.

Your own application does not need this module.
"""

import os
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager

from tenure.testing import NodeGroup, eventually


def database():
    connection = sqlite3.connect(os.environ["EXAMPLE_DATABASE"], timeout=30, isolation_level=None)
    # The database is temporary, so skip fsync.
    connection.execute("PRAGMA synchronous = OFF")
    return closing(connection)


def sql(statement, *values):
    """Execute one statement in its own transaction and return the first column of the result."""
    with database() as connection:
        return [row[0] for row in connection.execute(statement, values)]


def wait_for(query):
    """Wait until the query returns a truthy value."""
    eventually(lambda: any(sql(query)), 60, query)


class Workers:
    """Worker processes, each of which runs the current example script with the argument ``work``."""

    def __init__(self, log):
        self._log = log
        self._running = {}

    def add(self):
        process = subprocess.Popen([sys.executable, sys.argv[0], "work"], stderr=self._log)
        self._running[process.pid] = process

    def kill(self, query):
        """Wait until the query returns a worker's pid, then kill that worker with SIGKILL and start a replacement."""
        eventually(lambda: self._running.keys() & sql(query), 60, query)
        self._end(next(pid for pid in sql(query) if pid in self._running))
        print("killed a worker")
        self.add()

    def close(self):
        for pid in list(self._running):
            self._end(pid)

    def _end(self, pid):
        process = self._running.pop(pid)
        process.kill()
        process.wait()


@contextmanager
def three_workers(schema):
    with (
        tempfile.TemporaryDirectory() as home,
        NodeGroup(home, size=1) as group,
        open(f"{home}/workers.log", "w+") as log,
    ):
        os.environ.update(TENURE_CONNECT=group.endpoints, EXAMPLE_DATABASE=f"{home}/shop.db")
        with database() as connection, closing(Workers(log)) as workers:
            connection.executescript("PRAGMA journal_mode = WAL;" + schema)
            try:
                for _ in range(3):
                    workers.add()
                yield workers
            except Exception:
                log.seek(0)
                sys.stderr.write(log.read())
                raise


def run(work, show):
    """Call ``work`` in a worker process, or ``show`` in the main process."""
    (work if sys.argv[1:] == ["work"] else show)()

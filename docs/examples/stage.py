"""What the examples share: a database, a raft node, three workers, and a way to kill them. Your program needs none of this."""

import os
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager

from tenure.testing import NodeGroup, eventually


def database():
    connection = sqlite3.connect(os.environ["EXAMPLE_DATABASE"], timeout=30, isolation_level=None)
    # The file is thrown away, so nothing needs to wait for the disk.
    connection.execute("PRAGMA synchronous = OFF")
    return closing(connection)


def sql(statement, *values):
    """Run one statement as a transaction, and return the first column."""
    with database() as connection:
        return [row[0] for row in connection.execute(statement, values)]


def wait_for(query):
    """Wait until a query gives a value that is true."""
    eventually(lambda: any(sql(query)), 60, query)


class Workers:
    """Three processes of the program that was started, each with the argument ``work``."""

    def __init__(self, log):
        self._log = log
        self._running = {}

    def add(self):
        process = subprocess.Popen([sys.executable, sys.argv[0], "work"], stderr=self._log)
        self._running[process.pid] = process

    def kill(self, query):
        """Wait until a query names the process of a worker. Send it SIGKILL, and start another one."""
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
    """A worker calls ``work``. The process that you have started calls ``show``."""
    (work if sys.argv[1:] == ["work"] else show)()

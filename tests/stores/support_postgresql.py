"""Helpers for the tests of the PostgreSQL adapter."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from tenure.stores import lookup
from tenure.stores.store import Document, Store
from tests.stores.support_servers import Postgres
from tests.support import eventually
from tests.support.postgres import find_programs

TIMEOUT_S = 10.0


class DurablePostgres(Postgres):
    """A server with ``fsync`` on, whose settings can be changed while it runs."""

    def __init__(self, primary: Postgres | None = None) -> None:
        super().__init__(primary)
        self.command += ["-c", "fsync=on", "-c", "wal_level=logical"]
        # Otherwise every start after a crash flushes each file of the data directory separately.
        if int(subprocess.check_output([self.command[0], "-V"]).split()[2][:2]) >= 14:
            self.command += ["-c", "recovery_init_sync_method=syncfs"]

    def new_database(self, options: str = "") -> str:
        name = f"shop_{os.urandom(4).hex()}"
        self.execute(f"CREATE DATABASE {name} {options}")
        return self.url.removesuffix("postgres") + name

    def new_role(self, url: str) -> str:
        """Return ``url`` with a new role that may create tables and schemas, and has no other privileges."""
        name = f"app_{os.urandom(4).hex()}"
        self.run(url, f"CREATE ROLE {name} LOGIN; GRANT CREATE ON SCHEMA public TO {name}")
        self.run(url, f"GRANT CREATE ON DATABASE {url.rpartition('/')[2]} TO {name}")
        return url.replace("//shop@", f"//{name}@")

    def run(self, url: str, sql: str) -> Any:
        with self.psycopg.connect(url, autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else None

    def now(self) -> float:
        return float(self.execute("SELECT extract(epoch FROM clock_timestamp())")[0][0])

    def backends(self, condition: str = "true") -> list[int]:
        """Return the process ids of tenure's sessions that meet an SQL condition."""
        query = f"SELECT pid FROM pg_stat_activity WHERE application_name = 'tenure' AND {condition}"
        return [pid for (pid,) in self.execute(query)]

    def set(self, name: str, value: str) -> None:
        self.execute(f"ALTER SYSTEM SET {name} = '{value}'")
        self.execute("SELECT pg_reload_conf()")
        eventually(lambda: self.execute(f"SHOW {name}") == [(value,)], TIMEOUT_S, f"{name} is {value!r}")

    @contextlib.contextmanager
    def setting(self, name: str, value: str) -> Iterator[None]:
        ((before,),) = self.execute(f"SHOW {name}")
        self.set(name, value)
        try:
            yield
        finally:
            self.set(name, before)

    @contextlib.contextmanager
    def standby_down(self) -> Iterator[None]:
        """Make commits wait for a synchronous standby that is not connected."""

        def commits_wait() -> bool:
            warnings: list[object] = []
            with self.psycopg.connect(self.url, autocommit=True) as connection:
                connection.add_notice_handler(warnings.append)
                connection.execute("SET statement_timeout = 100")
                with contextlib.suppress(self.psycopg.errors.QueryCanceled):
                    connection.execute("DO $$ BEGIN PERFORM pg_logical_emit_message(true, '', ''); COMMIT; END $$")
            return bool(warnings)

        with self.setting("synchronous_standby_names", "absent"):
            eventually(commits_wait, TIMEOUT_S, "commits wait for the standby")
            yield

    def shut_down(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGINT)
        self.process.wait()

    def crash_one_backend(self) -> None:
        """Kill a backend, so that the server goes through crash recovery without a restart of the postmaster."""
        query = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"
        before = self.execute(query)
        os.kill(before[0][0], signal.SIGKILL)

        def recovered() -> bool:
            with contextlib.suppress(self.psycopg.OperationalError):
                return self.execute(query) not in (before, [])
            return False

        eventually(recovered, 30.0, "the server has recovered")

    def tool(self, name: str, *arguments: str) -> None:
        command = [f"{find_programs()}/{name}", *arguments]
        subprocess.run(command, user=self.user, cwd=self.home, stdout=subprocess.DEVNULL, check=True)

    @contextlib.contextmanager
    def tool_running(self, name: str, *arguments: str) -> Iterator[None]:
        command = [f"{find_programs()}/{name}", *arguments]
        process = subprocess.Popen(command, user=self.user, cwd=self.home, start_new_session=True)
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            eventually(lambda: not self.execute("SELECT pid FROM pg_stat_replication"), TIMEOUT_S, f"{name} is gone")


@contextlib.contextmanager
def opened(url: str, namespace: str = "default") -> Iterator[Store]:
    with contextlib.closing(lookup.find(url, namespace).store()) as store:
        store.open(TIMEOUT_S)
        yield store


def document(*holders: int, **fields: Any) -> Document:
    """Return a lease document in which these tokens are held."""
    value = json.dumps({"body": {"holders": [{"token": token} for token in holders]}}).encode()
    return Document(os.urandom(8).hex(), value, max(holders, default=0))._replace(**fields)


def put(store: Store, key: str, new: Document | None = None) -> object:
    """Write a document over whatever is there, and return its version."""
    swapped, seen = store.swap(key, store.read(key, TIMEOUT_S).version, new or document(), TIMEOUT_S)
    assert swapped
    return seen.version


@contextlib.contextmanager
def stopped(*pids: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        yield


@pytest.fixture
def patient_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the server enough time to confirm that it has cancelled a statement."""
    for constant in ("connection.CANCEL_TIMEOUT_S", "_CLOSE_WAIT_S"):
        monkeypatch.setattr(f"tenure.stores.providers.postgresql.{constant}", TIMEOUT_S)
    # A cancellation that arrives before its statement is only repeated after this time.
    monkeypatch.setattr("tenure.stores.providers.postgresql.connection._CANCEL_RESPONSE_S", TIMEOUT_S / 4)


def promote(standby: DurablePostgres) -> None:
    standby.execute("SELECT pg_promote()")
    standby.set("synchronous_standby_names", "")


def disconnect(primary: DurablePostgres, standby: DurablePostgres) -> None:
    """Let the standby catch up, and then stop its replication."""
    ((written,),) = primary.execute("SELECT pg_current_wal_lsn()::text")
    eventually(
        lambda: standby.execute(f"SELECT pg_last_wal_replay_lsn() >= '{written}'")[0][0],
        40,
        "the standby has caught up",
    )
    standby.set("primary_conninfo", "")
    eventually(lambda: not primary.execute("SELECT pid FROM pg_stat_replication"), 40, "the standby is disconnected")


def url_of_both(primary: DurablePostgres, standby: DurablePostgres, grace_s: float) -> str:
    hosts = f"127.0.0.1:{primary.port},127.0.0.1:{standby.port}"
    return f"postgresql://shop@{hosts}/postgres?target_session_attrs=read-write&grace={grace_s}"

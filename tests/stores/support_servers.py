"""Real servers on loopback that a test can kill and start again."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.postgres import find_programs
from tests.support.required import library, program

# PostgreSQL and PgBouncer refuse to run as root.
USER = "nobody" if os.getuid() == 0 else None


class Server:
    """A server process with its own port and directory. ``stop`` kills it without a clean shutdown."""

    stop_signal = signal.SIGKILL
    user: str | None = None
    patience_s = 20.0

    def __init__(self) -> None:
        (self.port,) = free_ports(1)
        self.home = tempfile.mkdtemp(prefix="tenure-server-")
        if self.user:
            shutil.chown(self.home, self.user)
        self.process: subprocess.Popen[bytes] | None = None
        self.command: list[str] = []

    def execute(self, *words: Any) -> Any:
        """Run one command. Without arguments, just check that the server responds."""

    def answers(self) -> bool:
        with contextlib.suppress(Exception):
            self.execute()
            return True
        return False

    def launch(self) -> None:
        self.process = subprocess.Popen(
            self.command, user=self.user, cwd=self.home, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def start(self) -> None:
        self.launch()
        self.await_answer()

    def await_answer(self) -> None:
        eventually(self.answers, self.patience_s, f"{self.command[0]} answers")

    def stop(self) -> None:
        if self.process is not None:
            self.process.send_signal(self.stop_signal)
            self.process.send_signal(signal.SIGCONT)
            self.process.wait()

    def restart(self) -> None:
        self.stop()
        self.start()

    @contextlib.contextmanager
    def running(self) -> Iterator[Any]:
        with running_together([self]):
            yield self


@contextlib.contextmanager
def running_together(servers: Sequence[Server]) -> Iterator[None]:
    """Launch all servers before waiting for any, because a cluster member may not respond until the others are up."""
    with contextlib.ExitStack() as stack:
        for server in servers:
            stack.callback(shutil.rmtree, server.home)
            stack.callback(server.stop)
            server.launch()
        for server in servers:
            server.await_answer()
        yield


class Postgres(Server):
    """A PostgreSQL server. If ``primary`` is passed, this server is its standby."""

    stop_signal, user = signal.SIGQUIT, USER

    def __init__(self, primary: Postgres | None = None) -> None:
        self.psycopg, programs = library("postgresql", "psycopg"), find_programs()
        super().__init__()
        self.url = f"postgresql://shop@127.0.0.1:{self.port}/postgres"
        if primary is None:
            make = [
                f"{programs}/initdb",
                "--username=shop",
                "--auth=trust",
                "--no-sync",
                "--encoding=UTF8",
                "--locale=C",
                "data",
            ]
        else:
            make = [
                f"{programs}/pg_basebackup",
                "-d",
                primary.url,
                "-D",
                "data",
                "-R",
                "--no-sync",
                "--checkpoint=fast",
            ]
        subprocess.run(make, user=self.user, cwd=self.home, stdout=subprocess.DEVNULL, check=True)
        self.command = [
            f"{programs}/postgres",
            "-D",
            "data",
            "-k",
            "",
            "-h",
            "127.0.0.1",
            "-p",
            str(self.port),
            "-c",
            "fsync=off",
        ]

    def execute(self, *words: Any) -> Any:
        with self.psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(*words or ["SELECT 1"])
            return cursor.fetchall() if cursor.description else None


class PgBouncer(Server):
    user = USER

    def __init__(self, server: Postgres) -> None:
        command, self.psycopg = program("pgbouncer", "pgbouncer"), server.psycopg
        super().__init__()
        self.url = f"postgresql://shop@127.0.0.1:{self.port}/postgres"
        with open(f"{self.home}/pgbouncer.ini", "w") as file:
            file.write(
                f"[databases]\npostgres = host=127.0.0.1 port={server.port} user=shop\n"
                f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\n"
                "unix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 2\n"
            )
        self.command = [command, "pgbouncer.ini"]

    def execute(self, *words: Any) -> Any:
        self.psycopg.connect(self.url).close()


class Redis(Server):
    """A Redis, Valkey or Sentinel server. ``settings`` are lines for its configuration file."""

    def __init__(self, *settings: str, name: str = "redis-server", sentinel: bool = False) -> None:
        self.redis, command = library("redis", "redis"), program(name.removesuffix("-server"), name)
        super().__init__()
        self.url = f"redis://127.0.0.1:{self.port}"
        with open(f"{self.home}/redis.conf", "w") as file:
            own = () if sentinel else ('save ""', "repl-diskless-sync-delay 0")
            file.write("\n".join(("bind 127.0.0.1", f"port {self.port}", *own, *settings)))
        self.command = [command, "redis.conf", *["--sentinel"] * sentinel]

    def execute(self, *words: Any) -> Any:
        connection = self.redis.Connection(
            host="127.0.0.1", port=self.port, protocol=2, decode_responses=True, socket_timeout=5
        )
        try:
            connection.send_command(*words or ["PING"])
            return connection.read_response()
        finally:
            connection.disconnect()


def running(make: Callable[[], Server]) -> Any:
    """Return a fixture that runs one server for all tests in a module."""

    @pytest.fixture(scope="module")
    def server() -> Iterator[Server]:
        with make().running() as started:
            yield started

    return server

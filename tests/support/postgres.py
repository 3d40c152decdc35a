"""The ``postgres`` fixture, which runs a real PostgreSQL server. ``conftest.py`` makes it available to all tests."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support import eventually
from tests.support.required import lacks, library


def find_programs() -> Path:
    """Return the directory that contains PostgreSQL's executables."""
    found = shutil.which("initdb")
    directories = [Path(found).resolve().parent] if found else sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not directories:
        lacks("postgresql", "PostgreSQL is not installed: initdb is neither on the PATH nor in /usr/lib/postgresql")
    return directories[-1]


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    """The URL of a PostgreSQL server that is shared by the tests of one module."""
    with running_postgres() as address:
        yield address


@contextmanager
def running_postgres(port: int | None = None) -> Iterator[str]:
    """Run a server and yield the URL of its Unix socket.

    With a ``port``, the server also listens on 127.0.0.1 and keeps fsync on, which is required for use as a store.
    """
    psycopg, programs = library("postgresql", "psycopg"), find_programs()
    # PostgreSQL refuses to run as root, and another user cannot see pytest's directories.
    user = "nobody" if os.getuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="postgres-") as home:
        if user:
            shutil.chown(home, user)
        data = f"{home}/data"
        initialize = [
            f"{programs}/initdb",
            "--username=shop",
            "--auth=trust",
            "--no-sync",
            "--encoding=UTF8",
            "--locale=C",
            data,
        ]
        subprocess.run(initialize, user=user, cwd=home, stdout=subprocess.DEVNULL, check=True)
        command = [f"{programs}/postgres", "-D", data, "-k", home]
        command += ["-h", "127.0.0.1", "-p", str(port)] if port else ["-h", "", "-c", "fsync=off"]
        with subprocess.Popen(command, user=user, cwd=home, stderr=subprocess.DEVNULL) as server:
            address = f"postgresql://shop@/postgres?host={home}" + (f"&port={port}" if port else "")

            def answers() -> bool:
                with suppress(psycopg.OperationalError), psycopg.connect(address):
                    return True
                return False

            try:
                eventually(answers, 20.0, "PostgreSQL answers")
                yield address
            finally:
                server.send_signal(signal.SIGINT)

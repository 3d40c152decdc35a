"""The stores that need no server."""

from __future__ import annotations

import contextlib
import errno
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.observe.history import SQLiteSink
from tenure.runtime import logs
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.providers.sqlite import SqliteStore
from tenure.stores.rules import documents
from tenure.testing import StoreContract
from tests.stores.support_kills import check_mutual_exclusion

pytestmark = pytest.mark.quick


class TestMemory(StoreContract):
    @pytest.fixture
    def store_url(self) -> str:
        return "memory:"


class TestSqlite(StoreContract):
    @pytest.fixture
    def store_url(self, tmp_path: Path) -> str:
        return f"sqlite:///{tmp_path}/leases.db"


@pytest.mark.full
def test_one_holder_under_kills_on_sqlite(tmp_path: Path) -> None:
    @contextlib.contextmanager
    def locked() -> Iterator[None]:
        """Keep the holder from being frozen in a write, which would block every other process."""
        with contextlib.closing(sqlite3.connect(tmp_path / "leases.db", timeout=60)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield

    check_mutual_exclusion(f"sqlite:///{tmp_path}/leases.db", tmp_path, None, locked)


@pytest.mark.shows("U10")
def test_sqlite_syncs_the_deletion_of_its_journal(tmp_path: Path) -> None:
    extra = 3
    store = SqliteStore(f"sqlite:///{tmp_path}/leases.db", "default")
    store.open(10)
    with store._connected(10) as connection:
        assert connection.execute("PRAGMA synchronous").fetchone() == (extra,)


def test_sqlite_warns_instead_of_syncing_a_directory_that_cannot_be_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With EXTRA, SQLite would report every commit as failed."""

    def unsupported(fd: int) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "fsync", unsupported)
    store = SqliteStore(f"sqlite:///{tmp_path}/leases.db", "default")
    warnings = store.open(10).warnings
    full = 2
    with store._connected(10) as connection:
        assert connection.execute("PRAGMA synchronous").fetchone() == (full,)
    assert "can undo the last write" in warnings[0]


@pytest.mark.shows("P23")
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_shared_sqlite_file_gets_warning(tmp_path: Path, mode: str, caplog: pytest.LogCaptureFixture) -> None:
    def warnings() -> tuple[str, ...]:
        with tenure.connect(f"sqlite:///{tmp_path}/shop.db") as coordinator:
            return coordinator.promises.warnings

    assert warnings() == ()
    with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute(f"PRAGMA journal_mode = {mode}")
        connection.execute("CREATE TABLE orders (id integer)")
    assert "separate file" in warnings()[0]
    assert "store.shared_file" in caplog.text


def test_new_sqlite_files_are_private_and_existing_ones_keep_their_mode(tmp_path: Path) -> None:
    (tmp_path / "shared.db").touch()
    (tmp_path / "shared.db").chmod(0o660)
    for name in ("new.db", "shared.db"):
        tenure.connect(f"sqlite:///{tmp_path / name}").close()
    SQLiteSink(str(tmp_path / "history.db")).runs()
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.glob("*.db")}
    assert modes == {"new.db": 0o600, "history.db": 0o600, "shared.db": 0o660}


@pytest.mark.shows("O30")
@pytest.mark.parametrize(("force", "level"), [(True, "WARNING"), (False, "INFO")])
def test_revocation_is_logged(force: bool, level: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "tenure")
    with tenure.connect("memory:") as coordinator:
        coordinator.revoke("job", force=force)
    logs.flush(30)
    event = f"lease.revoke_requested name=job slot=None token=None force={force}"
    assert [record.levelname for record in caplog.records if event in record.getMessage()] == [level]


def commits_of(file: Path) -> int:
    """Return the file change counter in SQLite's header."""
    return int.from_bytes(file.read_bytes()[24:28], "big")


@pytest.mark.shows("V42")
def test_runs_of_a_list_share_their_commits_on_sqlite(tmp_path: Path) -> None:
    file = tmp_path / "tenure.db"
    with tenure.connect(f"sqlite:///{file}", timeout=60) as coordinator:
        assert tenure.job(coordinator, "mail")(lambda run: None).submit_many((n,) for n in range(500)) == 500
    assert commits_of(file) < 50


@pytest.mark.shows("V41")
def test_each_renewal_of_many_leases_is_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "CACHED_MAX", 4)
    swapped: list[bool] = []
    swap = MemoryStore.swap

    def counted(self: MemoryStore, *request: Any) -> Any:
        answer = swap(self, *request)
        swapped.append(answer[0])
        return answer

    with tenure.connect("memory:") as coordinator:
        leases = [coordinator.acquire(f"tenant/{n}", lease_time=600) for n in range(20)]
        with monkeypatch.context() as patch:
            patch.setattr(MemoryStore, "swap", counted)
            patch.setattr(documents, "decode", Mock(side_effect=AssertionError("a document was read again")))
            for lease in filter(None, leases):
                lease.extend(600)
        for lease in filter(None, leases):
            lease.release()
    assert swapped == [True] * 20

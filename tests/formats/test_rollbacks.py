"""This release leaves data alone that it cannot read, as after a rollback, and never advises deleting it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import sqlite3
import zlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

import tenure
from tenure import MigrationGate
from tenure.cluster._table import LeaseTable
from tenure.cluster.config import NodeConfig
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft.formats import encode_snapshot
from tenure.cluster.recovery import backup
from tenure.cluster.replica.replica_files import REPLICA, ProcessRole, ReplicaFiles
from tenure.cluster.storage import journal_format, meta, open_storage, snapshots
from tenure.jobs.model import codec, records
from tenure.recipes.migration import Failed, record_key
from tenure.runtime.address import Address
from tenure.stores.providers.postgresql import schema
from tenure.stores.rules import bodies
from tests.cluster.net.support import run
from tests.formats.job_samples import RUN
from tests.support.nodes import free_ports
from tests.support.postgres import running_postgres
from tests.support.required import library

pytestmark = pytest.mark.shows("S8")

DESTRUCTIVE = re.compile(r"\bDROP\b|\b[Dd]elete\b|\b[Rr]emove\b|\bempty\b")


def check_advice(error: tenure.CoordinationError) -> None:
    assert re.search(r"release|upgrade", error.hint)
    assert not DESTRUCTIVE.search(str(error))


@contextlib.contextmanager
def refused() -> Iterator[None]:
    with pytest.raises(tenure.CoordinationError) as raised:
        yield
    check_advice(raised.value)


def test_postgresql_whose_procedure_was_replaced() -> None:
    psycopg = library("postgresql", "psycopg")
    with running_postgres(*free_ports(1)) as url, psycopg.connect(url, autocommit=True) as database:
        with tenure.connect(url) as coordinator:
            coordinator.records.put("order", b"17")
        database.execute(f"ALTER PROCEDURE {schema.BATCH_PROCEDURE} RENAME TO later")
        with refused():
            tenure.connect(url)
        database.execute(f"ALTER PROCEDURE tenure.later RENAME TO {schema.BATCH_PROCEDURE.partition('.')[2]}")
        with tenure.connect(url) as coordinator:
            assert [(key, record.value) for key, record in coordinator.records.list("order")] == [("order", b"17")]


def test_sqlite_whose_table_was_changed(tmp_path: Path) -> None:
    path = tmp_path / "tenure.db"
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE tenure_documents (namespace, key, version, value)")
    before = path.read_bytes()
    with refused():
        tenure.connect(f"sqlite:///{path}")
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    ("number", "body"),
    [(bodies.FORMAT + 1, "{}"), (bodies.FORMAT - 1, "{}"), (bodies.FORMAT, '{"holders":[{"later":1}]}')],
    ids=["later", "earlier", "shape"],
)
@pytest.mark.shows("V5")
def test_document_in_a_store(number: int, body: str) -> None:
    document = f'{{"format":{number},"id":"a","sum":"{zlib.crc32(body.encode()):08x}","body":{body}}}'
    with refused():
        bodies.decode(bodies.NameBody, "n/report", document.encode())


@pytest.mark.parametrize(
    "change", [{"format": 99}, {"format": 1}, {"state": "later"}], ids=["later", "earlier", "value"]
)
def test_record_of_a_job(change: dict[str, object]) -> None:
    with refused():
        codec.decode(records.StoredRun, "key", json.dumps(json.loads(codec.encode(RUN)) | change).encode())


def test_record_of_a_migration(tenure_local: tenure.Coordinator) -> None:
    tenure_local.records.put(record_key("v1"), b'{"later":1}')
    outcome = MigrationGate(tenure_local).run("v1", lambda: None)
    assert isinstance(outcome, Failed)
    # Only the operator can tell this record from one that the application has written by mistake.
    assert isinstance(outcome.cause, tenure.CoordinationError)
    assert outcome.cause.hint.startswith("if a later release")


def later_state() -> bytes:
    """Return the snapshot of an empty lease table at the next format level."""
    magic = pack(b"tenure table")
    front, _, rest = LeaseTable().snapshot().partition(magic)
    return front + magic + pack(FORMAT_LEVEL + 1) + rest[1:]


@pytest.mark.parametrize("change", ["format", "level"])
def test_backup(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    saved = backup.Backup(b"b" * 16, 1, "a:1", 2, 3, ("a:1",), LeaseTable().snapshot())
    with monkeypatch.context() as later_release:
        if change == "format":
            later_release.setattr(backup, "VERSION", backup.VERSION + 1)
        else:
            saved = replace(saved, state=later_state())
        data = backup.encode(saved)
    with refused():
        backup.decode(data, "backup")


def run_a_node(address: str, directory: Path) -> None:
    with tenure.join(address, single=True, data_dir=str(directory)) as coordinator:
        coordinator.records.put("order", b"17")


def add_snapshot(directory: Path, state: bytes) -> None:
    """Write a snapshot as a node does. Its index is beyond the log, so the next start would replace the log with it."""

    async def write(env: RealEnv) -> None:
        storage = open_storage(env, str(directory), "process")
        term, saved = storage.meta.term, asyncio.get_running_loop().create_future()
        storage.snapshots.save(
            1000, term, encode_snapshot(1000, term, list(storage.meta.formed), state), saved.set_result
        )
        assert await saved is None
        storage.close()

    run(write)


def data_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if not path.name.startswith("lock")}


@pytest.mark.parametrize("module", [meta, journal_format, snapshots], ids=["meta", "journal", "snapshot"])
def test_file_in_a_data_directory(module: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with monkeypatch.context() as later_release:
        later_release.setattr(module, "VERSION", module.VERSION + 1)
        run_a_node(address, tmp_path)
        add_snapshot(tmp_path, LeaseTable().snapshot())
    before = data_files(tmp_path)
    with refused():
        run_a_node(address, tmp_path)
    assert data_files(tmp_path) == before


def test_data_directory_at_a_higher_format_level(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    run_a_node(address, tmp_path)
    add_snapshot(tmp_path, later_state())
    before = {name: data for name, data in data_files(tmp_path).items() if name.startswith(snapshots.PREFIX)}
    with refused():
        run_a_node(address, tmp_path)
    assert before.items() <= data_files(tmp_path).items()


def test_replica_file_with_more_observations(tmp_path: Path) -> None:
    """Two releases share this file while gunicorn replaces itself."""
    config = NodeConfig(listen=Address.parse("127.0.0.1:7101"), single=True, data_dir=str(tmp_path))
    with contextlib.closing(ReplicaFiles(config, 1.5, ProcessRole.WORKER)) as files:
        note = json.loads((tmp_path / REPLICA).read_bytes())
        note |= {"ready": True, "later": 1, "observations": [*note["observations"], "later"]}
        (tmp_path / REPLICA).write_text(json.dumps(note))
        files.refresh()
        assert files.state.ready

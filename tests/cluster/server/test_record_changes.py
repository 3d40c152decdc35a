"""The history of recent record writes that the Raft leader keeps for watchers."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.server.watches import record_changes
from tenure.cluster.server.watches.events import Page
from tenure.cluster.server.watches.record_changes import RecordChanges
from tests.ext.table.table_client import TableClient, ident


class Writer:
    """Writes records and adds them to the change history, as the Raft leader does."""

    def __init__(self) -> None:
        self.table = LeaseTable()
        self._client = TableClient(self.table)
        self._writes = 0
        self.changes = RecordChanges(self.table)
        self.changes.restart()

    def write(self, key: bytes, value: bytes | None = b"v") -> int:
        self._writes += 1
        write_id = ident(self._writes)
        operation: list[Any] = [15, write_id, key, b"", 0, None, None]
        if value is not None:
            operation = [14, write_id, key, value, b"", 0, None, None]
        version: int = self._client.one(operation)[1]
        self.changes.add(version, key)
        return version


def test_only_latest_value_of_record_is_returned() -> None:
    writer = Writer()
    start = writer.changes.next - 1
    writer.write(b"a")
    writer.write(b"b")
    newest = writer.write(b"a", b"new")
    gone = writer.write(b"b", None)
    writer.write(b"other")
    assert [row[:2] for row in writer.changes.page(newest - 1, b"a", extended=False).rows] == [[newest, b"a"]]
    page = writer.changes.page(start, b"b", extended=False)
    assert page.rows[-1] == [gone, b"b"]
    assert (page.first, page.last) == (start + 1, writer.changes.next - 1)
    # The reply to a retried write reports the same version again.
    writer.changes.add(newest, b"a")
    assert writer.changes.page(gone, b"a", extended=False).rows == []


def test_position_beyond_latest_write_is_not_a_gap() -> None:
    writer = Writer()
    version = writer.write(b"a")
    assert writer.changes.page(version + 100, b"", extended=False) == Page(version + 101, version, [])


def test_trimmed_history_is_reported_as_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    writer = Writer()
    monkeypatch.setattr(record_changes, "RECORD_CHANGES_KEPT", 10)
    monkeypatch.setattr(record_changes, "KEPT_AFTER_TRIM", 5)
    versions = [writer.write(b"k%d" % number) for number in range(11)]
    page = writer.changes.page(versions[0], b"", extended=False)
    assert page.first > versions[0] + 1
    assert [row[0] for row in page.rows] == versions[-5:]
    assert writer.changes.page(versions[-6], b"", extended=False).first == versions[-6] + 1
    writer.changes.restart()
    assert writer.changes.page(versions[-2], b"", extended=False).first > versions[-2] + 1
    assert writer.changes.page(versions[-1], b"", extended=False).first == versions[-1] + 1


def test_page_ends_at_value_that_reaches_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_changes, "RECORDS_PAGE_MAX_BYTES", 100)
    writer = Writer()
    start = writer.changes.next - 1
    versions = [writer.write(b"k%d" % number, b"x" * 60) for number in range(3)]
    page = writer.changes.page(start, b"", extended=False)
    assert ([row[0] for row in page.rows], page.last) == (versions[:2], versions[1])

"""Checks the operations, statuses and reply formats in docs/internals/protocol.md against the code."""

from __future__ import annotations

import dataclasses
import re

from tenure.cluster._table import LeaseTable
from tenure.cluster.client.rows import Row
from tenure.cluster.protocol.codes import Event, LimitCode, Op, Status
from tenure.cluster.protocol.operations import ARGUMENTS
from tests.ext.table.table_client import TableClient, acquire, ident
from tests.support.project_files import read

PAGE = read("docs/internals/protocol.md")
# Matches "NAME | `[code, argument, …]`" and "NAME `[code, argument, …]`".
ARRAYS = re.findall(r"([A-Z_]+) (?:\| )?`\[(\d+)((?:, [^`]*)?)\]`", PAGE.replace("[name, …]", "names"))


def test_operations_and_arguments_are_documented() -> None:
    described = {}
    for name, code, rest in ARRAYS:
        if name in Op.__members__ and Op[name] == int(code):
            described[Op[name]] = tuple(argument.split(" or ")[0] for argument in rest.split(", ")[1:])
    assert described == ARGUMENTS


def test_status_codes_are_documented() -> None:
    described = {(name, int(code)) for name, code, _ in ARRAYS}
    assert {(status.name, status.value) for status in Status} <= described


def test_limit_and_event_codes_are_documented() -> None:
    for limit in LimitCode:
        assert re.search(rf"\b{limit.value}: {limit.name}\b", PAGE)
    for event in Event:
        assert re.search(rf"^\| {event.value} \| [a-z]", PAGE, re.MULTILINE)


def test_rows_have_the_described_fields() -> None:
    table = LeaseTable()
    (row,) = re.findall(r"`row` = `\[(.*?)\]`", PAGE)
    assert row.split(", ") == [field.name for field in dataclasses.fields(Row)]
    client = TableClient(table)
    token = client.one(acquire(b"job", 1, max_leaders=2, node=b"host", meta=b"{}"))[1]
    (values,) = table.rows(b"job", client.now + 5)
    found = dict(zip(row.split(", "), values, strict=True))
    assert found == {
        "name": b"job", "slot": 0, "token": token, "node_id": b"host", "remaining_ms": 995, "age_ms": 5,
        "lease_ms": 1_000, "max_leaders": 2, "session": 0, "flags": 0, "metadata": b"{}",
    }  # fmt: skip


def test_replies_have_as_many_fields_as_described() -> None:
    """Apply one successful operation of each kind, and compare the reply's length with the documentation."""
    described = {
        name: 1 + len([field for field in fields.split(", ") if field])
        for name, fields in re.findall(
            r"^\| ([A-Z_]+) \| `\[[^`]*\]` (?:\([^|]*\) )?\| `\[0(?:, )?(.*?)\]`", PAGE, re.MULTILINE
        )
    }
    client = TableClient(LeaseTable())
    client.one([Op.INIT, b"c" * 16, 0])
    session = client.one([Op.SESSION_OPEN, 1_000, b"host"])[1]
    token = client.one(acquire(b"job", 1))[1]
    holder = [ident(1), b"job", token]
    write: list[object] = [b"w" * 16, b"key"]
    played: dict[Op, list[object]] = {
        Op.ACQUIRE: acquire(b"other", 2)[1:],
        Op.EXTEND: [*holder, 1_000],
        Op.CHECK: holder,
        Op.SESSION_RENEW: [session],
        Op.REVOKE: [b"nobody", None, False],
        Op.TICK: [],
        Op.INIT: [b"c" * 16, 0],
        Op.SESSION_OPEN: [1_000, b""],
        Op.RAISE_LEVEL: [1],
        Op.RECORD_PUT: [*write, b"value", b"", 0, None, None],
        Op.RECORD_PUT_INDEXED: [b"i" * 16, b"key", b"value", b"queue", 1, 0, b"", b"", 0, None, None],
        Op.RECORD_DELETE: [b"d" * 16, b"key", b"", 0, None, None],
        Op.RELEASE: [*holder, 1],
        Op.ABANDON: holder[:2],
    }
    for code, arguments in played.items():
        reply = client.one([int(code), *arguments])
        assert (code.name, reply[0], len(reply)) == (code.name, Status.OK, described[code.name])

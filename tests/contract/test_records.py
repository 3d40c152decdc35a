"""Tests for records and their fencing on every kind of coordinator."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure import FencedError, UsageError
from tenure.core.backend import group_of
from tenure.errors import VersionConflictError
from tenure.types import Record
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import Asyncio, Form
from tests.support import eventually

pytestmark = pytest.mark.quick


@pytest.mark.shows("E16")
def test_writes_are_visible_to_other_clients(pair: CoordinatorPair, form: Form, name: str) -> None:
    assert form.record(pair.one, "get", name) is None
    written = form.record(pair.one, "put", name, b"first")
    assert (written.value, written.token) == (b"first", None)
    assert form.record(pair.other, "get", name) == written
    again = form.record(pair.other, "put", name, b"")
    assert again.version > written.version
    assert form.record(pair.one, "get", name) == again == Record(b"", again.version, None)
    assert form.record(pair.one, "delete", name) is True
    assert form.record(pair.other, "delete", name) is False
    assert form.record(pair.other, "get", name) is None


@pytest.mark.shows("I10")
def test_first_write_with_lease_binds_record_to_its_name(pair: CoordinatorPair, form: Form, name: str) -> None:
    form.record(pair.one, "put", name, b"anybody's")
    lease = form.acquire(pair.one, name)
    mine = form.record(pair.one, "put", name, b"mine", lease=lease)
    assert (mine.token, mine.version > lease.token) == (lease.token, True)
    with pytest.raises(FencedError, match=r"bound to .* without a lease"):
        form.record(pair.other, "put", name, b"not yours")
    with pytest.raises(FencedError):
        form.record(pair.other, "delete", name)
    unrelated = form.acquire(pair.other, f"{name}/other")
    with pytest.raises(FencedError, match=r"bound to .* used a lease on '.*/other'"):
        form.record(pair.other, "put", name, b"not yours", lease=unrelated)
    assert form.record(pair.other, "get", name) == mine
    assert form.record(pair.one, "put", name, b"more", lease=lease).token == lease.token
    form.on(lease, "release")
    form.on(unrelated, "release")


@pytest.mark.shows("A2", "I10")
def test_former_holder_is_fenced_and_successor_can_write(pair: CoordinatorPair, form: Form, name: str) -> None:
    first = form.acquire(pair.one, name)
    form.record(pair.one, "put", name, b"first", lease=first)
    form.on(first, "release")
    with pytest.raises(FencedError, match=r"token \d+ is no longer valid"):
        form.record(pair.one, "put", name, b"late", lease=first)
    second = form.acquire(pair.other, name)
    for write in ("put", "delete"):
        with pytest.raises(FencedError):
            form.record(pair.one, write, name, *([b"late"] if write == "put" else []), lease=first)
    with pytest.raises(FencedError):
        form.record(pair.one, "put", f"{name}/fresh", b"late", lease=first)
    assert form.record(pair.other, "get", name).value == b"first"
    assert form.record(pair.other, "put", name, b"second", lease=second).token == second.token
    assert form.record(pair.other, "delete", name, lease=second) is True
    # Deleting a record also removes its binding to the lease name.
    assert form.record(pair.one, "put", name, b"anybody's").token is None
    form.on(second, "release")


@pytest.mark.shows("A2", "I10")
def test_write_with_expired_lease_is_fenced(pair: CoordinatorPair, form: Form, name: str) -> None:
    earlier = form.acquire(pair.one, name)
    form.record(pair.one, "put", name, b"in time", lease=earlier)
    form.on(earlier, "release")
    lease = form.acquire(pair.one, name, lease_time=0.1)
    eventually(lambda: form.is_free(pair.other, name), 10.0, "the lease expires on the backend")
    with pytest.raises(FencedError):
        form.record(pair.one, "put", name, b"late", lease=lease)
    assert form.record(pair.other, "get", name).value == b"in time"


@pytest.mark.shows("C2")
def test_write_with_wrong_expected_version_changes_nothing(pair: CoordinatorPair, form: Form, name: str) -> None:
    with pytest.raises(VersionConflictError, match=r"expected version 5, but the record does not exist"):
        form.record(pair.one, "put", name, b"x", expected_version=5)
    first = form.record(pair.one, "put", name, b"1", expected_version=0)
    with pytest.raises(VersionConflictError, match=r"expected the record not to exist, but it has version"):
        form.record(pair.other, "put", name, b"2", expected_version=0)
    second = form.record(pair.other, "put", name, b"2", expected_version=first.version)
    for write in ("put", "delete"):
        with pytest.raises(VersionConflictError):
            form.record(pair.one, write, name, *([b"3"] if write == "put" else []), expected_version=first.version)
    assert form.record(pair.one, "get", name) == second
    assert form.record(pair.one, "delete", name, expected_version=second.version) is True
    # Versions are never reused, so the old version does not match the re-created record.
    form.record(pair.one, "put", name, b"1")
    with pytest.raises(VersionConflictError):
        form.record(pair.other, "put", name, b"4", expected_version=first.version)


def test_conditional_write_that_loses_to_a_holder_is_a_version_conflict(
    pair: CoordinatorPair, form: Form, name: str
) -> None:
    lease, unrelated = form.acquire(pair.one, name), form.acquire(pair.other, f"{name}/other")
    first = form.record(pair.one, "put", name, b"first", lease=lease)
    for writer in (None, unrelated):
        with pytest.raises(VersionConflictError, match="expected the record not to exist"):
            form.record(pair.other, "put", name, b"second", lease=writer, expected_version=0)
    with pytest.raises(FencedError):
        form.record(pair.other, "put", name, b"second", expected_version=first.version)
    newer = form.record(pair.one, "put", name, b"newer", lease=lease)
    for operation, *value in (("put", b"second"), ("delete",)):
        with pytest.raises(VersionConflictError, match=f"expected version {first.version},"):
            form.record(pair.other, operation, name, *value, expected_version=first.version)
    form.on(lease, "release")
    with pytest.raises(FencedError):
        form.record(pair.one, "put", name, b"late", lease=lease, expected_version=first.version)
    form.on(unrelated, "release")
    with pytest.raises(FencedError):
        form.record(pair.one, "put", name, b"late", lease=lease, expected_version=0)
    assert form.record(pair.other, "get", name) == newer


@pytest.mark.shows("I10")
def test_every_group_leader_can_write(pair: CoordinatorPair, form: Form, name: str) -> None:
    leases = [form.acquire(coordinator, name, max_leaders=2) for coordinator in (pair.one, pair.other)]
    for coordinator, lease in zip((pair.one, pair.other), leases, strict=True):
        assert form.record(coordinator, "put", name, b"mine", lease=lease).token == lease.token
    form.on(leases[1], "release")
    with pytest.raises(FencedError):
        form.record(pair.other, "put", name, b"late", lease=leases[1])
    form.record(pair.one, "put", name, b"still mine", lease=leases[0])
    form.on(leases[0], "release")


def test_value_size_limit(pair: CoordinatorPair, form: Form, name: str) -> None:
    value = bytes(range(256)) * 256
    assert form.record(pair.one, "put", name, value).value == value
    assert form.record(pair.other, "get", name).value == value
    with pytest.raises(UsageError, match=r"65537 bytes.*at most 65536"):
        form.record(pair.one, "put", name, value + b"!")
    form.record(pair.one, "delete", name)


@pytest.mark.parametrize(
    ("operation", "args", "options", "message"),
    [
        ("get", ("",), {}, "key '' is not a valid name"),
        ("put", ("a" * 256, b""), {}, "key 'a"),
        ("put", ("key", "text"), {}, "value must be bytes, got str.*encode"),
        ("put", ("key", b""), {"lease": "lease"}, "lease must be a Lease or None, got str"),
        ("put", ("key", b""), {"expected_version": -1}, "expected_version=-1 is not a valid version"),
        ("delete", ("key",), {"expected_version": True}, "expected_version=True"),
        ("delete", ("key",), {"timeout": 0}, "timeout=0"),
    ],
)
@pytest.mark.shows("B6")
@pytest.mark.parametrize("pair", ["local"], indirect=True)
def test_invalid_arguments_are_rejected(
    pair: CoordinatorPair, form: Form, operation: str, args: tuple[Any, ...], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        form.record(pair.one, operation, *args, **options)


def entries(form: Form, coordinator: Any, prefix: str) -> list[tuple[str, Record]]:
    if not isinstance(form, Asyncio):
        return list(coordinator.records.list(prefix))

    async def collect() -> list[tuple[str, Record]]:
        return [item async for item in coordinator.aio.records.list(prefix)]

    return asyncio.run_coroutine_threadsafe(collect(), form.loop).result(20)


def test_records_are_listed_by_prefix(pair: CoordinatorPair, form: Form, name: str) -> None:
    written = {
        f"{name}/{number}": form.record(pair.one, "put", f"{name}/{number}", b"%d" % number) for number in range(20)
    }
    form.record(pair.one, "put", f"{name}-other", b"")
    found = entries(form, pair.other, f"{name}/")
    assert len(found) == 20
    assert dict(found) == written
    assert entries(form, pair.other, f"{name}/none") == []
    with pytest.raises(UsageError, match="prefix"):
        entries(form, pair.one, "a b")


@pytest.mark.shows("E16")
@pytest.mark.needs("watches")
def test_watch_yields_existing_records_then_changes(pair: CoordinatorPair, form: Form, name: str) -> None:
    here = {f"{name}/{number}": form.record(pair.one, "put", f"{name}/{number}", b"") for number in range(3)}
    watch = (pair.other.aio if isinstance(form, Asyncio) else pair.other).records.watch(f"{name}/")

    def take(timeout: float = 20) -> Any:
        return form.on(watch, "next", timeout)

    assert dict([take(), take(), take()]) == here
    assert take(0.1) is None
    form.record(pair.one, "put", f"{name}-other", b"")
    changed = form.record(pair.one, "put", f"{name}/1", b"new")
    assert take() == (f"{name}/1", changed)
    form.record(pair.other, "delete", f"{name}/2")
    assert take() == (f"{name}/2", None)
    created = form.record(pair.one, "put", f"{name}/3", b"", expected_version=0)
    assert take() == (f"{name}/3", created)
    assert take(0.1) is None
    form.on(watch, "close")
    assert take() is None


def test_listing_has_each_key_once_and_is_sorted_on_raft(pair: CoordinatorPair, name: str) -> None:
    keys = [f"{name}/{suffix}" for suffix in ("b", "a/b", "a", "B", "a-", "a0", "_")]
    for key in keys:
        pair.one.records.put(key, b"")
    listed = [key for key, _ in pair.other.records.list(f"{name}/")]
    assert (listed if pair.other.promises.store == "raft" else sorted(listed)) == sorted(keys)


@pytest.mark.needs("raft_group")
def test_records_used_grows_after_large_write(pair: CoordinatorPair, name: str) -> None:
    backend = pair.other._backend
    before = backend.run(group_of(backend, "capacity").records_used(5.0))
    pair.one.records.put(name, bytes(1 << 15))
    assert backend.limits_records
    assert before < backend.run(group_of(backend, "capacity").records_used(5.0)) < 1

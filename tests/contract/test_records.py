"""Replicated records and their fencing, for every coordinator and form."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure import FencedError, UsageError
from tenure.errors import VersionConflictError
from tenure.types import Record
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Asyncio, Form
from tests.support import eventually


@pytest.mark.shows("E16")
def test_what_one_wrote_the_other_reads(ways: Coordinators, form: Form, name: str) -> None:
    assert form.record(ways.one, "get", name) is None
    written = form.record(ways.one, "put", name, b"first")
    assert (written.value, written.token) == (b"first", None)
    assert form.record(ways.other, "get", name) == written
    again = form.record(ways.other, "put", name, b"")
    assert again.version > written.version
    assert form.record(ways.one, "get", name) == again == Record(b"", again.version, None)
    assert form.record(ways.one, "delete", name) is True
    assert form.record(ways.other, "delete", name) is False
    assert form.record(ways.other, "get", name) is None


@pytest.mark.shows("I10")
def test_the_first_write_with_a_lease_binds_the_record(ways: Coordinators, form: Form, name: str) -> None:
    form.record(ways.one, "put", name, b"anybody's")
    lease = form.acquire(ways.one, name)
    mine = form.record(ways.one, "put", name, b"mine", lease=lease)
    assert (mine.token, mine.version > lease.token) == (lease.token, True)
    with pytest.raises(FencedError, match=r"bound to .* under no lease"):
        form.record(ways.other, "put", name, b"not yours")
    with pytest.raises(FencedError):
        form.record(ways.other, "delete", name)
    stranger = form.acquire(ways.other, f"{name}/other")
    with pytest.raises(FencedError, match=r"bound to .* under '.*/other'"):
        form.record(ways.other, "put", name, b"not yours", lease=stranger)
    assert form.record(ways.other, "get", name) == mine
    assert form.record(ways.one, "put", name, b"more", lease=lease).token == lease.token
    form.on(lease, "release")
    form.on(stranger, "release")


@pytest.mark.shows("A2", "I10")
def test_who_lost_the_name_writes_nothing_and_the_successor_does(ways: Coordinators, form: Form, name: str) -> None:
    first = form.acquire(ways.one, name)
    form.record(ways.one, "put", name, b"first", lease=first)
    form.on(first, "release")
    with pytest.raises(FencedError, match=r"token \d+ is not a live one"):
        form.record(ways.one, "put", name, b"late", lease=first)
    second = form.acquire(ways.other, name)
    for write in ("put", "delete"):
        with pytest.raises(FencedError):
            form.record(ways.one, write, name, *([b"late"] if write == "put" else []), lease=first)
    with pytest.raises(FencedError):
        form.record(ways.one, "put", f"{name}/fresh", b"late", lease=first)
    assert form.record(ways.other, "get", name).value == b"first"
    assert form.record(ways.other, "put", name, b"second", lease=second).token == second.token
    assert form.record(ways.other, "delete", name, lease=second) is True
    # A deleted record is bound to no name.
    assert form.record(ways.one, "put", name, b"anybody's").token is None
    form.on(second, "release")


@pytest.mark.shows("A2", "I10")
def test_a_lease_that_ran_out_writes_nothing(ways: Coordinators, form: Form, name: str) -> None:
    earlier = form.acquire(ways.one, name)
    form.record(ways.one, "put", name, b"in time", lease=earlier)
    form.on(earlier, "release")
    lease = form.acquire(ways.one, name, lease_time=0.1)
    eventually(lambda: form.is_free(ways.other, name), 10.0, "the lease has run out in the cluster")
    with pytest.raises(FencedError):
        form.record(ways.one, "put", name, b"late", lease=lease)
    assert form.record(ways.other, "get", name).value == b"in time"


@pytest.mark.shows("C2")
def test_a_write_that_expects_another_version_changes_nothing(ways: Coordinators, form: Form, name: str) -> None:
    with pytest.raises(VersionConflictError, match=r"version 5 was expected, and it does not exist"):
        form.record(ways.one, "put", name, b"x", expected_version=5)
    first = form.record(ways.one, "put", name, b"1", expected_version=0)
    with pytest.raises(VersionConflictError, match=r"expected not to exist, and it has version"):
        form.record(ways.other, "put", name, b"2", expected_version=0)
    second = form.record(ways.other, "put", name, b"2", expected_version=first.version)
    for write in ("put", "delete"):
        with pytest.raises(VersionConflictError):
            form.record(ways.one, write, name, *([b"3"] if write == "put" else []), expected_version=first.version)
    assert form.record(ways.one, "get", name) == second
    assert form.record(ways.one, "delete", name, expected_version=second.version) is True
    # A version never returns, so a writer that expects the old one is refused.
    form.record(ways.one, "put", name, b"1")
    with pytest.raises(VersionConflictError):
        form.record(ways.other, "put", name, b"4", expected_version=first.version)


def test_conditional_write_that_loses_to_a_holder_is_a_version_conflict(
    ways: Coordinators, form: Form, name: str
) -> None:
    lease, stranger = form.acquire(ways.one, name), form.acquire(ways.other, f"{name}/other")
    first = form.record(ways.one, "put", name, b"first", lease=lease)
    for writer in (None, stranger):
        with pytest.raises(VersionConflictError, match="expected not to exist"):
            form.record(ways.other, "put", name, b"second", lease=writer, expected_version=0)
    with pytest.raises(FencedError):
        form.record(ways.other, "put", name, b"second", expected_version=first.version)
    newer = form.record(ways.one, "put", name, b"newer", lease=lease)
    for verb, *value in (("put", b"second"), ("delete",)):
        with pytest.raises(VersionConflictError, match=f"version {first.version} was expected"):
            form.record(ways.other, verb, name, *value, expected_version=first.version)
    form.on(lease, "release")
    with pytest.raises(FencedError):
        form.record(ways.one, "put", name, b"late", lease=lease, expected_version=first.version)
    form.on(stranger, "release")
    with pytest.raises(FencedError):
        form.record(ways.one, "put", name, b"late", lease=lease, expected_version=0)
    assert form.record(ways.other, "get", name) == newer


@pytest.mark.shows("I10")
def test_every_holder_of_a_group_writes(ways: Coordinators, form: Form, name: str) -> None:
    leases = [form.acquire(way, name, max_leaders=2) for way in (ways.one, ways.other)]
    for way, lease in zip((ways.one, ways.other), leases, strict=True):
        assert form.record(way, "put", name, b"mine", lease=lease).token == lease.token
    form.on(leases[1], "release")
    with pytest.raises(FencedError):
        form.record(ways.other, "put", name, b"late", lease=leases[1])
    form.record(ways.one, "put", name, b"still mine", lease=leases[0])
    form.on(leases[0], "release")


def test_the_largest_value_and_one_byte_more(ways: Coordinators, form: Form, name: str) -> None:
    value = bytes(range(256)) * 256
    assert form.record(ways.one, "put", name, value).value == value
    assert form.record(ways.other, "get", name).value == value
    with pytest.raises(UsageError, match=r"65537 bytes.*at most 65536"):
        form.record(ways.one, "put", name, value + b"!")
    form.record(ways.one, "delete", name)


@pytest.mark.parametrize(
    ("verb", "args", "options", "message"),
    [
        ("get", ("",), {}, "key '' is not a valid name"),
        ("put", ("a" * 256, b""), {}, "key 'a"),
        ("put", ("key", "text"), {}, "value must be bytes, not str.*encode"),
        ("put", ("key", b""), {"lease": "lease"}, "lease must be one lease or None, not str"),
        ("put", ("key", b""), {"expected_version": -1}, "expected_version=-1 is no version"),
        ("delete", ("key",), {"expected_version": True}, "expected_version=True"),
        ("delete", ("key",), {"timeout": 0}, "timeout=0"),
    ],
)
@pytest.mark.shows("B6")
def test_bad_arguments_are_refused_before_anything_is_sent(
    ways: Coordinators, form: Form, verb: str, args: tuple[Any, ...], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        form.record(ways.one, verb, *args, **options)


def entries(form: Form, way: Any, prefix: str) -> list[tuple[str, Record]]:
    if not isinstance(form, Asyncio):
        return list(way.records.list(prefix))

    async def collect() -> list[tuple[str, Record]]:
        return [item async for item in way.aio.records.list(prefix)]

    return asyncio.run_coroutine_threadsafe(collect(), form.loop).result(20)


def test_records_are_listed_by_prefix(ways: Coordinators, form: Form, name: str) -> None:
    written = {
        f"{name}/{number}": form.record(ways.one, "put", f"{name}/{number}", b"%d" % number) for number in range(20)
    }
    form.record(ways.one, "put", f"{name}-other", b"")
    found = entries(form, ways.other, f"{name}/")
    assert len(found) == 20
    assert dict(found) == written
    assert entries(form, ways.other, f"{name}/none") == []
    with pytest.raises(UsageError, match="prefix"):
        entries(form, ways.one, "a b")


@pytest.mark.shows("E16")
@pytest.mark.needs("watches")
def test_a_watch_gives_what_there_is_and_then_every_change(ways: Coordinators, form: Form, name: str) -> None:
    here = {f"{name}/{number}": form.record(ways.one, "put", f"{name}/{number}", b"") for number in range(3)}
    watch = (ways.other.aio if isinstance(form, Asyncio) else ways.other).records.watch(f"{name}/")

    def take(timeout: float = 20) -> Any:
        return form.on(watch, "next", timeout)

    assert dict([take(), take(), take()]) == here
    assert take(0.1) is None
    form.record(ways.one, "put", f"{name}-other", b"")
    changed = form.record(ways.one, "put", f"{name}/1", b"new")
    assert take() == (f"{name}/1", changed)
    form.record(ways.other, "delete", f"{name}/2")
    assert take() == (f"{name}/2", None)
    created = form.record(ways.one, "put", f"{name}/3", b"", expected_version=0)
    assert take() == (f"{name}/3", created)
    assert take(0.1) is None
    form.on(watch, "close")
    assert take() is None


def test_listing_is_ordered_where_the_backend_says_so(ways: Coordinators, name: str) -> None:
    keys = [f"{name}/{suffix}" for suffix in ("b", "a/b", "a", "B", "a-", "a0", "_")]
    for key in keys:
        ways.one.records.put(key, b"")
    listed = [key for key, _ in ways.other.records.list(f"{name}/")]
    assert (listed if ways.other._backend.lists_in_order else sorted(listed)) == sorted(keys)


@pytest.mark.needs("raft_group")
def test_used_share_of_the_records_grows_with_their_size(ways: Coordinators, name: str) -> None:
    backend = ways.other._backend
    before = backend.run(backend.records_used(5.0))
    ways.one.records.put(name, bytes(1 << 15))
    assert backend.limits_records
    assert before < backend.run(backend.records_used(5.0)) < 1

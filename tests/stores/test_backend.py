"""Store-specific behavior: lost responses, corrupt documents, dead waiters, data loss, and passwords in URLs."""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

import pytest

import tenure
from tenure import MigrationGate
from tenure.core.lease_state import local_deadline
from tenure.errors import AuthenticationError, LossReason, ProtocolError
from tenure.recipes import Migrated
from tenure.stores import Document, Seen, lookup
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.rules import records
from tenure.stores.rules.bodies import NameBody, StoredWaiter
from tenure.stores.rules.documents import NUMBERS_PER_S, Draft
from tenure.stores.rules.names import EVENTS_KEPT
from tenure.stores.runner import StoreLoop
from tenure.stores.tasks import RETRY_MIN_S
from tenure.types import Extended, LeaseEvent, NotHeld, WatchGap
from tests.electors.support_forms import failing
from tests.formats.store_samples import with_new_fields
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import epoch_began, held, lose_next_response, real_swap, run
from tests.stores.support_memory import lose_writes as lose_writes
from tests.stores.support_memory import url as url
from tests.support import eventually
from tests.support.real_time import despite_timeouts, refusal


def test_acquire_survives_lost_response(coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    lose_next_response(monkeypatch, "n/")
    lease = held(coordinator)
    assert [period.token for period in coordinator.lease_history("job")] == [lease.token]


@pytest.mark.shows("T10")
def test_retries_of_a_refused_write_back_off_although_reads_succeed(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    swap, refused_at = MemoryStore.swap, list[float]()

    def refuse_at_first(store: MemoryStore, key: str, version: Any, *rest: Any) -> Any:
        if key.endswith("job") and store.read(key, 30).version == version and len(refused_at) < 7:
            refused_at.append(time.monotonic())
            raise tenure.Unavailable("the store is full")
        return swap(store, key, version, *rest)

    held(coordinator).release()
    monkeypatch.setattr(MemoryStore, "swap", refuse_at_first)
    held(coordinator)
    # The pause has doubled five times, and jitter takes up to half of it.
    assert refused_at[-1] - refused_at[-2] > 15 * RETRY_MIN_S


@pytest.mark.shows("I8")
def test_renewed_deadline_counts_from_when_the_renewal_was_sent(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond_late(*args: Any) -> tuple[bool, Seen]:
        answer = real_swap(*args)
        time.sleep(0.2)
        return answer

    lease = held(coordinator, lease_time=10)
    monkeypatch.setattr(MemoryStore, "swap", respond_late)
    assert isinstance(lease.extend(20), Extended)
    assert 10 < lease.remaining() < local_deadline(0.0, 20_000) - 0.2


def test_grant_revoked_before_delivery_is_not_used(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tenure.connect(url) as operator:
        lose_next_response(monkeypatch, "n/", lambda: operator.revoke("job"))
        held(coordinator).verify()


def test_retried_release_and_revoke_do_not_affect_successor(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tenure.connect(url) as other:
        first, successors = held(coordinator), []
        lose_next_response(monkeypatch, "n/", lambda: successors.append(held(other)))
        assert first.release()
        successors[0].verify()
        lose_next_response(monkeypatch, "n/", lambda: successors.append(held(other)))
        assert coordinator.revoke("job", force=True) == 1
        assert [lease.release() for lease in successors] == [False, True]


def test_write_after_release_is_rejected(coordinator: tenure.Coordinator) -> None:
    with held(coordinator) as lease:
        coordinator.records.put("key", b"first", lease=lease)
    with pytest.raises(tenure.FencedError):
        coordinator.records.put("key", b"second", lease=lease)


def test_retried_write_is_applied_once(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tenure.connect(url) as other:
        lose_next_response(monkeypatch, "r/", lambda: other.records.put("key", b"later"))
        assert coordinator.records.put("key", b"first", expected_version=0).value == b"first"
        lose_next_response(monkeypatch, "r/", lambda: [other.records.put("key", b"later") for _ in range(8)])
        with pytest.raises(tenure.Indeterminate):
            coordinator.records.put("key", b"second")
        assert [record.value for _, record in other.records.list()] == [b"later"]


def test_second_write_to_record_takes_one_request(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "NOTE_S", 60.0)
    asked: list[str] = []
    lease, loop = held(coordinator, lease_time=600), cast(StoreLoop, coordinator._backend.loop)

    def counted(jobs: list[Any]) -> None:
        asked.extend(job.request.key for job in jobs if not job.owner.background)
        loop.dispatch(jobs)

    first = coordinator.records.put("key", b"first", lease=lease)
    monkeypatch.setattr(loop.sender, "_dispatch", counted)
    coordinator.records.put("key", b"second", lease=lease, expected_version=first.version)
    assert asked == ["r/key"]


@pytest.mark.parametrize("renewed", [False, True])
def test_second_write_is_rejected_after_forced_revocation(
    coordinator: tenure.Coordinator, url: str, renewed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "NOTE_S", 60.0)
    monkeypatch.setattr(StoreLoop, "listen", lambda _: None)
    lease = held(coordinator, lease_time=600)
    coordinator.records.put("key", b"first", lease=lease)
    if renewed:
        lease.extend(600)
    with tenure.connect(url) as operator:
        operator.revoke("job", force=True)
    with pytest.raises(tenure.FencedError):
        coordinator.records.put("key", b"second", lease=lease)


def test_forced_revocation_stops_holder_with_concurrent_write(
    coordinator: tenure.Coordinator, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The concurrent write changes the record's version, but that alone would not stop the holder's next write."""
    monkeypatch.setattr(records, "NOTE_S", 60.0)
    monkeypatch.setattr(StoreLoop, "listen", lambda _: None)
    lease = held(coordinator, lease_time=600)
    coordinator.records.put("key", b"first", lease=lease)

    def overtaken(store: MemoryStore, key: str, *rest: Any) -> tuple[bool, Seen]:
        if key == "r/key":
            monkeypatch.setattr(MemoryStore, "swap", real_swap)
            coordinator.records.put("key", b"second", lease=lease)
        return real_swap(store, key, *rest)

    monkeypatch.setattr(MemoryStore, "swap", overtaken)
    with tenure.connect(url) as operator:
        operator.revoke("job", force=True)
    with pytest.raises(tenure.FencedError):
        coordinator.records.put("key", b"third", lease=lease)


def test_new_epoch_is_recorded_on_first_response(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(f"{url}?grace=0") as coordinator:
        held(coordinator).release()
        lose_writes()
        coordinator.records.get("anything")
        eventually(lambda: epoch_began(coordinator) > 0, 20.0, "the epoch is recorded")
        record = coordinator.records.put("key", b"")
        with held(coordinator) as lease:
            assert min(record.version, lease.token) >= int(epoch_began(coordinator) * NUMBERS_PER_S)


@pytest.mark.parametrize(
    ("error", "from_the_start"),
    [
        (AuthenticationError("denied"), False),
        (AuthenticationError("denied"), True),
        (tenure.UsageError("denied"), False),
    ],
)
def test_schedule_resumes_after_authentication_error(
    url: str, monkeypatch: pytest.MonkeyPatch, error: Exception, from_the_start: bool
) -> None:
    refusals: list[int] = []
    runs: list[object] = []

    def refuse(*_: object) -> Any:
        refusals.append(1)
        raise error

    coordinator = despite_timeouts(lambda: tenure.connect(url, wait=not from_the_start, timeout=0.2))
    with coordinator, contextlib.ExitStack() as stack:
        with monkeypatch.context() as refusing:
            for method in ("open", "read", "swap"):
                refusing.setattr(MemoryStore, method, refuse)
            schedule = tenure.scheduled(coordinator, "job", every=0.1)
            stack.enter_context(schedule(runs.append))
            eventually(lambda: len(refusals) > 1, 10.0, "the schedule has retried")
            run_anyway = tenure.leader_only(tenure.LeaderElector(coordinator), "other", failure_mode="run_anyway")
            refusal(run_anyway(lambda: failing(TimeoutError("ran anyway"))), "denied", tenure.CoordinationError)
        eventually(lambda: runs, 20.0, "the schedule runs")


def test_finished_migration_is_recorded_after_an_outage(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def migrate() -> None:
        over = time.monotonic() + 0.7

        def unreachable(*args: Any) -> tuple[bool, Seen]:
            if time.monotonic() < over:
                raise ConnectionResetError
            return real_swap(*args)

        monkeypatch.setattr(MemoryStore, "swap", unreachable)

    monkeypatch.setattr("tenure.recipes.migration.RECORD_TIMEOUT_S", 0.3)
    # A call gives up one backoff before its timeout, so the two must keep their ratio.
    monkeypatch.setattr("tenure.stores.tasks.RETRY_MAX_S", 0.06)
    assert isinstance(MigrationGate(coordinator).run("schema", migrate), Migrated)


def test_undelivered_grant_is_released(coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> Any:
        raise ConnectionResetError

    with monkeypatch.context() as outage:
        lose_next_response(outage, "n/", lambda: outage.setattr(MemoryStore, "swap", refuse))
        refusal(lambda: coordinator.acquire("job", timeout=0.2), "may have been applied", tenure.Indeterminate)
    eventually(
        lambda: [period.reason for period in coordinator.lease_history("job")] == ["abandoned"],
        20.0,
        "the lock is free",
    )


@contextlib.contextmanager
def to_be_lost(coordinator: tenure.Coordinator) -> Iterator[tenure.Lease]:
    lease = held(coordinator)
    yield lease
    assert not lease.release()


@pytest.mark.shows("V12")
def test_dead_holder_is_not_listed_while_a_gateways_margin_lasts(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryStore, "clock_source", "gateway")
    with tenure.connect(url) as dying:
        lease = held(dying, lease_time=1, auto_extend=True, free_early=False)
        assert [each.name for each in dying.leases()] == ["job"]
        lease.release(tenure.types.Outcome.CANCELLED)

    def is_hidden_but_not_free() -> bool:
        with tenure.connect(url) as script:
            return not list(script.leases()) and script.acquire("job") is None

    eventually(is_hidden_but_not_free, 30)


@pytest.mark.shows("V14")
def test_default_timeout_outlasts_a_grace_period(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(f"{url}?grace=2", timeout=1) as coordinator:
        held(coordinator).release()
        lose_writes()
        assert held(coordinator).release()


def test_lost_lease_is_not_restored_after_new_grant(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(f"{url}?grace=0") as one, to_be_lost(one) as forgotten:
        lose_writes()
        with tenure.connect(f"{url}?grace=0") as other, held(other):
            assert isinstance(forgotten.extend(), NotHeld)


def test_lost_lease_is_restored_after_withdrawn_grant(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(url) as one, tenure.connect(url) as other, held(one) as forgotten, held(other, "other"):
        lose_writes()
        assert refusal(lambda: other.acquire("job", timeout=1), "is in its grace period").answered
        assert isinstance(forgotten.extend(), Extended)


def test_revoked_lease_is_not_restored_when_revocation_is_lost(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(url) as one, tenure.connect(url) as other, to_be_lost(one) as revoked:
        other.revoke("job", force=True)
        with held(other) as successor:
            lose_writes()
            assert isinstance(successor.extend(), Extended)
            assert isinstance(revoked.extend(), NotHeld)


def test_revoked_lease_is_not_restored_after_history_overflows(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(url) as one, tenure.connect(url) as other, to_be_lost(one) as revoked:
        other.revoke("job", force=True)
        for _ in range(EVENTS_KEPT):
            held(other).release()
        with held(other):
            documents = MemoryStore(url, lookup.NAMESPACE)._table.documents
            survivors = dict(documents)
            lose_writes()
            documents.update(survivors)
            assert isinstance(revoked.extend(), NotHeld)
            assert revoked.lost.reason is LossReason.REVOKED


def test_renewal_removes_older_restored_holder(url: str, lose_writes: Callable[[], None]) -> None:
    documents = MemoryStore(url, lookup.NAMESPACE)._table.documents
    with tenure.connect(url) as one, tenure.connect(url) as other, to_be_lost(one) as revoked:
        other.revoke("job", force=True)
        with held(other) as successor:
            # Simulate two data losses, the first of which lost only the revocation.
            run(
                other,
                lambda backend: backend._rules.names.change(
                    "job", lambda draft: setattr(draft.body, "revocations", {})
                ),
            )
            survivors = dict(documents)
            lose_writes()
            documents.update(survivors)
            revoked.extend()
            assert [type(lease.extend()) for lease in (successor, revoked)] == [Extended, NotHeld]


def test_release_after_data_loss_keeps_min_lease_time(url: str, lose_writes: Callable[[], None]) -> None:
    with tenure.connect(url) as coordinator:
        lease = held(coordinator, lease_time=600, min_lease_time=300)
        lose_writes()
        assert lease.release()
        assert coordinator.group_state("job").available_slots == 0


def test_token_increases_after_pause_during_sweep(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    read = MemoryStore.read
    earlier: list[int] = []

    def pause(store: MemoryStore, key: str, timeout: float) -> Seen:
        monkeypatch.setattr(MemoryStore, "read", read)
        seen = read(store, key, timeout)
        eventually(lambda: time.time() > (seen.now or 0) + 0.3, 20.0, "the reply is stale")
        with held(other) as lease:
            earlier.append(lease.token)
        store.swap("n/job", read(store, "n/job", timeout).version, None, timeout)
        return seen

    with tenure.connect(url) as one, tenure.connect(url) as other:
        monkeypatch.setattr("tenure.stores.rules.documents.CLOCK_READING_MAX_AGE_S", 0.2)
        monkeypatch.setattr(MemoryStore, "read", pause)
        with held(one) as lease:
            assert lease.token > earlier[0]


def test_stale_response_does_not_end_restored_lease(
    url: str, lose_writes: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    read = MemoryStore.read

    def late(*args: Any) -> Seen:
        monkeypatch.setattr(MemoryStore, "read", read)
        seen = read(*args)
        lease.extend()
        return seen

    with tenure.connect(url) as coordinator, held(coordinator) as lease:
        lose_writes()
        monkeypatch.setattr(MemoryStore, "read", late)
        lease.verify()


@pytest.mark.shows("J3")
def test_operations_keep_the_fields_of_a_later_release(coordinator: tenure.Coordinator, url: str) -> None:
    lease = held(coordinator)
    coordinator.records.put("key", b"1")
    store, keys = lookup.find(url).store(), ("n/job", "r/key")
    for key in keys:
        seen = store.read(key, 1.0)
        store.swap(key, seen.version, Document("later", with_new_fields(seen.value or b"")), 1.0)
    assert lease.extend()
    coordinator.records.put("key", b"2", lease=lease)
    assert coordinator.revoke("job") == 1
    name, record = (json.loads(store.read(key, 1.0).value or b"")["body"] for key in keys)
    assert [each.get("later") for each in (name, *name["holders"], record)] == [[1]] * 3


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (b'{"format":3}', r"newer version of tenure \(format 3\)"),
        (b'{"format":1,"id":"a","sum":"a3a6bf43","body":{}}', r"earlier release of tenure \(format 1\)"),
        (b'{"format":2,"id":"a","sum":"00000000","body":{}}', "corrupt"),
        (b"\xff", "corrupt"),
        (None, "corrupt"),
    ],
)
def test_unreadable_document_affects_only_its_name_and_is_kept(
    coordinator: tenure.Coordinator, url: str, value: bytes | None, message: str
) -> None:
    held(coordinator).release()
    store = lookup.find(url).store()
    seen = store.read("n/job", 1.0)
    value = value or (seen.value or b"").replace(b'"token":', b'"token":1')
    store.swap("n/job", seen.version, Document("edited", value), 1.0)
    with pytest.raises(ProtocolError, match=f"n/job.*{message}"):
        coordinator.acquire("job")
    held(coordinator, "other")
    assert [info.name for info in coordinator.leases()] == ["other"]
    assert store.read("n/job", 1.0).value == value


def test_dead_waiters_do_not_make_free_lease_look_held(coordinator: tenure.Coordinator) -> None:
    def edit(draft: Draft[NameBody]) -> None:
        draft.body.waiters = tuple(StoredWaiter(os.urandom(4).hex(), "dead") for _ in range(5))

    def acquire_behind_dead_waiters() -> None:
        run(coordinator, lambda backend: backend._rules.names.change("job", edit))
        coordinator.acquire("job", wait_time=0, timeout=0.2)

    assert refusal(acquire_behind_dead_waiters, "is free").answered
    assert coordinator.acquire("job", wait_time=0) is not None


def test_short_lived_client_gets_expired_lease(coordinator: tenure.Coordinator, url: str) -> None:
    def try_once() -> bool:
        with tenure.connect(url) as newcomer:
            lease = newcomer.acquire("job")
            return lease is not None and lease.release()

    held(coordinator, lease_time=0.1)
    eventually(try_once, 10.0, "the lease has expired on both clocks")


def test_expiry_is_dated_at_the_end_of_the_lease(coordinator: tenure.Coordinator) -> None:
    held(coordinator, lease_time=0.1)
    eventually(lambda: coordinator.state("job").status == "free", 20.0, "the lease has expired")
    # The stored expiry is an upper bound, and events are never dated in the future, so the timestamp can change
    # briefly.
    eventually(
        lambda: coordinator.lease_history("job")[0].until == coordinator.lease_history("job")[0].until,
        20.0,
        "the date does not depend on when the history is read",
    )


def test_no_notifications_without_waiters(coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    wakes = []

    def swap(store: MemoryStore, key: str, version: object, new: Document, timeout: float) -> tuple[bool, Seen]:
        wakes.append(new.wake)
        return real_swap(store, key, version, new, timeout)

    monkeypatch.setattr(MemoryStore, "swap", swap)
    with held(coordinator) as lease:
        lease.extend()
        coordinator.records.put("key", b"", lease=lease)
    assert set(wakes) == {""}


def test_acquire_all_in_opposite_orders_does_not_deadlock(coordinator: tenure.Coordinator, url: str) -> None:
    def take(way: tenure.Coordinator, names: str) -> None:
        for _ in range(20):
            leases = way.acquire_all(list(names), wait_time=20)
            assert leases is not None
            leases.release()

    with tenure.connect(url) as other, ThreadPoolExecutor(2) as threads:
        list(threads.map(take, (coordinator, other), ("ab", "ba")))


def test_watch_reports_expiry_and_gap(coordinator: tenure.Coordinator) -> None:
    with coordinator.watch() as watch:
        held(coordinator, lease_time=0.1)
        assert [event.kind for event in (watch.next(20), watch.next(20)) if isinstance(event, LeaseEvent)] == [
            "granted",
            "expired",
        ]
        for _ in range(9):
            held(coordinator).release()
        assert isinstance(watch.next(20), WatchGap)


def test_namespaces_keep_applications_apart(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_CONNECT", f"{url}?namespace=shop")
    with (
        tenure.connect() as shop,
        tenure.connect(url, namespace="shop") as same,
        tenure.connect(url) as other,
        held(shop),
        held(other),
    ):
        assert same.acquire("job") is None


def test_provider_is_found_by_its_entry_point(monkeypatch: pytest.MonkeyPatch) -> None:
    point = importlib.metadata.EntryPoint("mine", f"{MemoryStore.__module__}:MemoryStore", lookup.ENTRY_POINTS)
    monkeypatch.setattr(
        importlib.metadata, "entry_points", lambda group: importlib.metadata.EntryPoints([point]).select(group=group)
    )
    assert lookup.find("mine+driver://host").provider is MemoryStore
    with pytest.raises(tenure.UsageError, match=r"unsupported URL scheme 'other'.*mine"):
        tenure.connect("other://host")


def test_host_named_like_a_store_is_not_a_url() -> None:
    assert not any(map(lookup.is_url, ("redis:7101", "redis:7101,etcd:7101", "unix:/run/tenure.sock")))


@pytest.mark.parametrize(
    "text",
    [
        *(
            f"{scheme}://app:{word}@127.0.0.1:1/0"
            for scheme in ("postgresql", "redis")
            for word in ("horse", "a@horse", "horse/x?y")
        ),
        "postgresql://app:horse%zz@127.0.0.1:1/0",
        "postgresql://app:a/b?horse=c@127.0.0.1:1/0",
        "postgresql://app:a/b?port=1&horse@127.0.0.1:1/0",
        "redis://app:1?horse=c@127.0.0.1:1/0",
        "postgresql://app@127.0.0.1:1/0?password=a@horse",
        "jdbc:postgresql://127.0.0.1/db?password=horse",
        "host=127.0.0.1 password=horse",
        "nosuch://app:horse@127.0.0.1",
    ],
)
def test_password_is_hidden_in_errors_and_logs(
    text: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def quote(host: str, *_: object, **__: object) -> Any:
        raise OSError(f"cannot resolve {host}")

    monkeypatch.setattr("socket.getaddrinfo", quote)
    with caplog.at_level("DEBUG", "tenure"), pytest.raises(tenure.CoordinationError) as raised:
        tenure.connect(text, timeout=0.1)
    assert "horse" not in "".join(traceback.format_exception(raised.value)) + caplog.text

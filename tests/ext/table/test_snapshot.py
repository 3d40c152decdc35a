"""Table snapshots are canonical and complete, and are validated when they are loaded."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol import limits
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.core.limits import LEASE_MAX_MS, RECORD_VALUE_MAX_BYTES, TOKEN_MAX
from tests.ext.table.encoding import At, batch, decode, pack, pack_random_width
from tests.ext.table.invariants import State, check_state
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import BatchGenerator, TableComparison, run_script
from tests.ext.table.table_client import EPOCH, TICK, TableClient, acquire, extend, ident, release, revoke, session_open


def a_rich_state() -> list[Any]:
    """Return a state with sessions, a leader group, and revoked and released leases, in epoch 1 at time 1,000."""
    client = TableClient(LeaseTable())
    client.now = 1_000
    client.all([11, b"c" * 16, 0], session_open(2_000), session_open(500))
    client.all(
        acquire(b"group", 1, max_leaders=3, session=1),
        acquire(b"group", 2, max_leaders=2, session=2, lease_ms=5_000),
        acquire(b"marked", 3, meta=b"meta"),
        acquire(b"dead", 4, min_ms=700),
        acquire(b"plain", 5),
    )
    client.all(revoke(b"marked"), release(b"dead", 4, 6), extend(b"plain", 5, 7, 9_000))
    return client.state()


def places(*names: str) -> dict[str, int]:
    return {name: place for place, name in enumerate(names)}


SESSION = places("id", "deadline", "lease_ms", "revoked", "node_id")
LEASE = places(
    *("id", "name", "slot", "token", "granted", "deadline", "lease_ms", "min_ms", "max_leaders", "session", "flags"),
    *("node_id", "metadata"),
)
GROUP_1, GROUP_2, MARKED, DEAD, PLAIN = range(5)


def restored(state: Any) -> LeaseTable:
    table = LeaseTable()
    table.restore(pack(state))
    return table


@pytest.mark.shows("I6")
def test_snapshot_round_trip() -> None:
    state = a_rich_state()
    assert restored(state).snapshot() == pack(state)


@pytest.mark.shows("I6")
def test_snapshot_does_not_depend_on_seed_or_history() -> None:
    snapshots = set()
    for seed in range(5):
        rng = random.Random(seed)
        table = LeaseTable(seed=rng.randrange(2**64))
        table.apply(batch([EPOCH], 0, 1))
        for first in range(0, 2_000, 100):
            names = [b"n%d" % i for i in range(first, first + 100)]
            table.apply(batch([acquire(name, 1) for name in names], 0, 1))
            if rng.randrange(2):
                table.restore(table.snapshot())
        snapshots.add(table.snapshot())
    assert len(snapshots) == 1


@pytest.mark.shows("I6")
def test_empty_table_snapshot_round_trip() -> None:
    table = LeaseTable()
    assert decode(table.snapshot())[0] == [b"tenure table", FORMAT_LEVEL, 0, 0, 1, b"", 0, 0, [], [], 0, [], [], 1]
    table.restore(table.snapshot())
    assert table.snapshot() == LeaseTable().snapshot()


@pytest.mark.shows("I6")
def test_snapshot_is_read_in_any_width_and_written_in_shortest() -> None:
    state = a_rich_state()
    table = LeaseTable()
    table.restore(pack_random_width(state, random.Random(1)))
    assert table.snapshot() == pack(state)


@pytest.mark.parametrize(
    ("place", "value"),
    [
        ("magic", b"tenure tablf"),
        ("level", 0),
        ("level", FORMAT_LEVEL + 1),
        ("time", limits.STAMP_MAX_MS + 1),
        ("time", 999),
        ("time", 3_001),
        ("next_token", 7),
        ("next_token", 0),
        ("next_token", TOKEN_MAX + 2),
        ("cluster_id", b"c" * 15),
        ("grants_from", limits.STAMP_MAX_MS + LEASE_MAX_MS + 1),
        ("longest", LEASE_MAX_MS + 1),
        ("longest", 4_999),
        ("epoch", b""),
        ("next_event", 0),
        ("next_event", limits.EVENT_MAX + 1),
        ("next_event", b""),
    ],
)
def test_invalid_header_is_rejected(place: str, value: Any) -> None:
    state = a_rich_state()
    state[At[place.upper()]] = value
    with pytest.raises(ValueError, match="not a snapshot"):
        restored(state)


def test_snapshot_with_an_extra_list_is_rejected() -> None:
    state = a_rich_state()
    state.insert(At.NEXT_EVENT, [])
    with pytest.raises(ValueError, match="not a snapshot"):
        restored(state)


def test_largest_event_number_is_restored() -> None:
    state = a_rich_state()
    state[At.NEXT_EVENT] = limits.EVENT_MAX
    assert restored(state).next_event == limits.EVENT_MAX


@pytest.mark.parametrize(
    ("which", "place", "value"),
    [
        (0, "id", 0),
        (1, "id", 1),
        (1, "id", 8),
        (1, "id", 4),
        (0, "deadline", 1_000),
        (0, "deadline", 3_001),
        (0, "lease_ms", 99),
        (0, "lease_ms", LEASE_MAX_MS),
        (0, "revoked", 2**60),
        (0, "node_id", b"x" * 256),
    ],
)
def test_invalid_session_is_rejected(which: int, place: str, value: Any) -> None:
    state = a_rich_state()
    state[At.SESSIONS][which][SESSION[place]] = value
    with pytest.raises(ValueError, match="not a snapshot"):
        restored(state)


@pytest.mark.parametrize(
    ("which", "place", "value"),
    [
        (GROUP_1, "id", b"x" * 17),
        (GROUP_2, "id", ident(1)),
        (PLAIN, "name", b"-"),
        (PLAIN, "name", b"group"),
        (GROUP_2, "slot", 0),
        (GROUP_2, "slot", 2),
        (PLAIN, "slot", 1),
        (GROUP_1, "max_leaders", 1),
        (GROUP_1, "max_leaders", 0),
        (GROUP_1, "max_leaders", 1_025),
        (GROUP_1, "token", 2),
        (GROUP_1, "token", 4),
        (PLAIN, "token", 8),
        (PLAIN, "granted", 1_001),
        (PLAIN, "deadline", 1_999),
        (PLAIN, "deadline", 10_001),
        (PLAIN, "lease_ms", 99),
        (PLAIN, "lease_ms", 9_001),
        (PLAIN, "min_ms", 1_001),
        (PLAIN, "session", 3),
        (MARKED, "session", 1),
        (DEAD, "session", 1),
        (DEAD, "deadline", 1_701),
        (DEAD, "min_ms", 0),
        (PLAIN, "flags", 3),
        (PLAIN, "flags", 4),
        (PLAIN, "node_id", b"x" * 256),
        (PLAIN, "metadata", b"x" * 4_097),
        (PLAIN, "metadata", 5),
    ],
)
def test_invalid_lease_is_rejected(which: int, place: str, value: Any) -> None:
    state = a_rich_state()
    assert restored(state).lease_count == 5
    state[At.LEASES][which][LEASE[place]] = value
    with pytest.raises(ValueError, match="not a snapshot"):
        restored(state)


@pytest.mark.shows("I1")
def test_group_exceeding_max_leaders_is_rejected() -> None:
    state = a_rich_state()
    state[At.LEASES][PLAIN][LEASE["name"]] = b"group"
    state[At.LEASES][PLAIN][LEASE["slot"]] = 2
    state[At.LEASES][PLAIN][LEASE["max_leaders"]] = 3
    with pytest.raises(ValueError, match="not a snapshot"):
        restored(state)
    state[At.LEASES][GROUP_2][LEASE["max_leaders"]] = 3
    assert restored(state).lease_count == 5


def test_lease_older_than_its_session_is_rejected() -> None:
    state = a_rich_state()
    del state[At.LEASES][MARKED]
    state[At.SESSIONS][1][SESSION["id"]] = 5
    state[At.LEASES][GROUP_2][LEASE["session"]] = 0
    assert restored(state).session_count == 2
    state[At.LEASES][GROUP_2][LEASE["session"]] = 5
    with pytest.raises(ValueError, match="not a snapshot"):
        restored(state)


@pytest.mark.shows("I1")
def test_expired_leases_are_exempt_from_holder_checks() -> None:
    state = [b"tenure table", 1, 1, 5_000, 9, b"", 0, 1_000, [], [], 0, [], [], 1]
    lease = [ident(1), b"job", 0, 1, 0, 1_000, 1_000, 0, 2, 0, 0, b"", b""]
    state[At.LEASES] = [lease, [*lease[:2], 1, 2, *lease[4:]]]
    assert restored(state).lease_count == 2


def a_large_state() -> list[Any]:
    """Return a state with many elements in each list, including the largest possible record."""
    state = a_rich_state()
    state[At.NEXT_TOKEN] = 100_000
    state[At.RECORDS] = [
        [b"k%d" % n, b"", 100 + n, 0, bytes(n if n % 100 else RECORD_VALUE_MAX_BYTES)] for n in range(500)
    ]
    state[At.WRITES] = [[ident(n), n, 0] for n in range(1, 5_000)]
    return state


@pytest.mark.parametrize("piece_bytes", [9_973, 1 << 20])
@pytest.mark.shows("I6")
def test_snapshot_is_loaded_in_pieces_while_the_table_keeps_its_state(piece_bytes: int) -> None:
    data, table = pack(a_large_state()), restored(a_rich_state())
    loader = table.loader(len(data))
    for at in range(0, len(data), piece_bytes):
        with pytest.raises(ValueError, match="not a snapshot"):
            table.install(loader)
        loader.feed(data[at : at + piece_bytes])
    assert table.snapshot() == pack(a_rich_state())
    table.install(loader)
    loader.discard()
    assert table.snapshot() == data


def test_loader_cannot_be_installed_twice_or_after_it_was_discarded_or_overfed() -> None:
    data, table = pack(a_rich_state()), LeaseTable()
    installed, discarded, overfed = loaders = [table.loader(len(data)) for _ in range(3)]
    for loader in loaders:
        loader.feed(data)
    table.install(installed)
    discarded.discard()
    overfed.feed(b"\0")
    for loader in loaders:
        with pytest.raises(ValueError, match="not a snapshot"):
            table.install(loader)


def test_failed_restore_leaves_state_unchanged() -> None:
    table = restored(a_rich_state())
    before = table.snapshot()
    for data in (b"", b"\x9d", before[:-1], before + b"\0", bytes(100), pack([b"tenure table"])):
        with pytest.raises(ValueError, match="not a snapshot of a lease table"):
            table.restore(data)
        assert table.snapshot() == before
    assert table.apply(batch([TICK], 0, 1)) == (b"\x91\x00", b"")


def test_snapshot_exceeding_limits_is_rejected() -> None:
    snapshot = pack(a_rich_state())
    for small in (LeaseTable(leases_max=4), LeaseTable(sessions_max=1), LeaseTable(text_max=50)):
        with pytest.raises(ValueError, match="not a snapshot"):
            small.restore(snapshot)


@pytest.mark.shows("I6")
def test_restored_table_behaves_like_original() -> None:
    """This holds even though only the original has stale heap keys, expired sessions and a growing index."""
    for seed in range(40):
        rng = random.Random(seed)
        original, copy, model = LeaseTable(sweep_max=2), LeaseTable(seed=seed, sweep_max=2), Model(sweep_max=2)
        generator = BatchGenerator(rng, names=8, ops_max=8)
        run_script(TableComparison([original], 2), generator, rng.randrange(10, 40))
        if original.level > FORMAT_LEVEL:
            continue
        copy.restore(original.snapshot())
        model.restore(original.snapshot())
        for _ in range(30):
            data = generator.next_batch()
            outcome = original.apply(data)
            assert copy.apply(data) == outcome
            assert model.apply(data) == outcome
            generator.record_replies(outcome[0])
        assert copy.snapshot() == original.snapshot() == model.snapshot()
        check_state(State(copy.snapshot()))

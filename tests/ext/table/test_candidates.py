"""Election candidates: registration, revisions, turn order and outcome counters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol import limits
from tenure.core.limits import ACQUIRE_ALL_MAX_NAMES, LEASE_MAX_MS, LEASE_MIN_MS, TOKEN_MAX
from tests.ext.table.encoding import pack
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    HELD,
    INVALID,
    LIMIT,
    NOT_HELD,
    NOT_YET,
    OK,
    SESSION_ENDED,
    TICK,
    TableClient,
    abandon,
    acquire,
    ident,
    release,
)

pytestmark = pytest.mark.quick

VERSION_DIFFERS, NOT_YOUR_TURN = 10, 12
JOB = b"job"


def register(node: bytes, ttl_ms: int = 10_000, info: bytes = b"", name: bytes = JOB) -> list[Any]:
    return [16, name, node, ttl_ms, info]


def refresh(node: bytes, ttl_ms: int = 10_000, name: bytes = JOB) -> list[Any]:
    return [17, name, node, ttl_ms]


def unregister(node: bytes, name: bytes = JOB) -> list[Any]:
    return [18, name, node]


def elect(
    by: int,
    node: bytes,
    revision: int,
    count: int,
    place: int = 0,
    claim_ms: int = 0,
    passed: bytes = b"",
    **terms: int,
) -> list[Any]:
    lease_ms, session = terms.get("lease_ms", 1_000), terms.get("session", 0)
    return [
        19,
        ident(by),
        JOB,
        lease_ms,
        1,
        terms.get("min_ms", 0),
        session,
        node,
        b"",
        revision,
        count,
        place,
        claim_ms,
        passed,
    ]


def roster(client: TableClient, name: bytes = JOB) -> Any:
    """Return the roster of a name as ``[revision, last_token, open_since, candidates]``, or None.

    `candidates` maps each node id to ``(registered, last_start, last_completion, successes, failures, info)``.
    """
    for row in client.state()[13]:
        if row[0] == name:
            return [*row[1:4], {c[0]: (*c[3:8], c[8]) for c in row[4]}]
    return None


def test_registration_lasts_until_ttl_expires(client: TableClient) -> None:
    assert client.one(register(b"a", 1_000)) == [OK, 1]
    assert client.one(register(b"b", 2_000, b"info")) == [OK, 2]
    client.wait(999)
    assert client.one(refresh(b"a", 500)) == [OK, 2], "a refresh does not change the revision"
    client.wait(501)
    assert client.one(refresh(b"a")) == [NOT_HELD], "refreshed until 1,499 only"
    assert client.one(refresh(b"b")) == [OK, 2], "an expiry does not change the revision"
    assert client.one(register(b"a")) == [OK, 3], "a new candidate, after b"
    assert list(roster(client)[3]) == [b"b", b"a"]


def test_refresh_never_shortens_registration(client: TableClient) -> None:
    client.one(register(b"a", 5_000))
    client.all(refresh(b"a", 100), register(b"a", 100))
    client.wait(4_999)
    assert client.one(refresh(b"a", 100))[0] == OK


@pytest.mark.shows("H3")
def test_many_registrations_are_refreshed_in_one_operation(client: TableClient) -> None:
    names = [b"n%d" % number for number in range(ACQUIRE_ALL_MAX_NAMES)]
    client.all(*(register(b"a", name=name) for name in names[1:]), register(b"b", name=names[0]))
    client.wait(9_000)
    assert client.one([20, names, b"a", 10_000]) == [OK, [0]], "a is not registered for the first name"
    client.wait(9_000)
    assert client.one([20, names[1:], b"a", 10_000]) == [OK, []]
    client.wait(10_000)
    assert client.one([20, names[1:3], b"a", 10_000]) == [OK, [0, 1]], "expired registrations are not revived"
    assert client.one([20, [JOB, JOB], b"a", 10_000]) == [INVALID, 1]


@pytest.mark.shows("F5")
def test_registering_again_keeps_counters(client: TableClient) -> None:
    client.all(register(b"a", info=b"one"), register(b"b"))
    client.wait(10)
    token = client.one(elect(1, b"a", 2, 2))[1]
    client.wait(10)
    client.one(release(JOB, 1, token, 1))
    before = roster(client)
    assert before[3][b"a"] == (0, 10, 20, 1, 0, b"one")
    client.wait(10)
    assert client.one(register(b"a", info=b"one")) == [OK, before[0]], "identical info does not change the revision"
    assert roster(client) == before
    assert client.one(register(b"a", info=b"two")) == [OK, before[0] + 1]
    assert roster(client)[3][b"a"] == (0, 10, 20, 1, 0, b"two")
    assert list(roster(client)[3]) == [b"a", b"b"], "the candidate keeps its position"


@pytest.mark.parametrize(
    ("outcome", "counted"), [(0, (None, 0, 0)), (1, (5, 1, 0)), (2, (5, 0, 1)), (3, (5, 0, 1)), (4, (5, 0, 0))]
)
@pytest.mark.shows("F5")
def test_outcome_is_counted_once_per_token(client: TableClient, outcome: int, counted: Any) -> None:
    client.one(register(b"a"))
    token = client.one(elect(1, b"a", 1, 1, min_ms=500))[1]
    client.wait(5)
    for _ in range(3):
        client.one(release(JOB, 1, token, outcome))
    completed, successes, failures = counted
    assert roster(client)[3][b"a"][2:5] == (completed, successes, failures)


@pytest.mark.shows("F5")
def test_late_outcome_does_not_revive_expired_candidate(client: TableClient) -> None:
    client.all(register(b"a", 100), register(b"b"))
    token = client.one(elect(1, b"a", 2, 2))[1]
    client.wait(200)
    assert client.one(release(JOB, 1, token, 1)) == [OK]
    assert client.one(refresh(b"a")) == [NOT_HELD]
    assert client.one(register(b"a"))[0] == OK
    assert roster(client)[3][b"a"] == (200, None, None, 0, 0, b"")


@pytest.mark.shows("F5")
def test_outcome_is_not_counted_for_candidate_registered_after_grant(client: TableClient) -> None:
    client.all(register(b"a", 100), register(b"b"))
    token = client.one(elect(1, b"a", 2, 2))[1]
    client.wait(200)
    client.one(register(b"a"))
    client.one(release(JOB, 1, token, 2))
    assert roster(client)[3][b"a"][2:5] == (None, 0, 0)


def test_expired_lease_counts_no_outcome(client: TableClient) -> None:
    client.one(register(b"a"))
    token = client.one(elect(1, b"a", 1, 1))[1]
    client.wait(1_000)
    assert client.one(release(JOB, 1, token, 1)) == [NOT_HELD]
    assert roster(client)[3][b"a"][2:5] == (None, 0, 0)


@pytest.mark.shows("F4")
def test_only_one_of_two_concurrent_claims_wins(client: TableClient) -> None:
    client.all(register(b"a"), register(b"b"))
    first, second = client.all(elect(1, b"a", 2, 2), elect(2, b"b", 2, 2))
    assert first[0] == OK
    assert second[0] == HELD
    client.one(abandon(JOB, 1))
    assert client.one(elect(2, b"b", 2, 2)) == [VERSION_DIFFERS, first[1]], "the grant changed the revision"
    assert client.one(elect(2, b"b", first[1], 2))[0] == OK


@pytest.mark.parametrize(
    "change",
    [register(b"c"), register(b"a", info=b"new"), unregister(b"a"), acquire(b"other", 9)],
    ids=["new", "changed", "gone", "other name"],
)
@pytest.mark.shows("F4")
def test_claim_requires_current_revision(client: TableClient, change: list[Any]) -> None:
    client.all(register(b"a"), register(b"b"))
    client.one(change)
    answer = client.one(elect(1, b"b", 2, 2))
    assert answer[0] == (OK if change[0] == 1 else VERSION_DIFFERS)


@pytest.mark.shows("F4")
def test_expired_candidate_invalidates_claim(client: TableClient) -> None:
    client.all(register(b"a", 100), register(b"b"))
    client.pass_time(100)
    assert client.one(elect(1, b"b", 2, 2)) == [VERSION_DIFFERS, 2]
    assert client.one(elect(1, b"b", 2, 1))[0] == OK


def test_granted_claim_marks_the_passed_candidates_among_the_live_ones(client: TableClient) -> None:
    def silent() -> list[bytes]:
        return [row[0] for row in client.state()[13][0][4] if row[9] is None]

    client.all(register(b"expired", 100), *(register(b"%d" % number) for number in range(10)))
    client.pass_time(100)
    assert client.one(elect(1, b"9", 11, 10, 1, 50, b"\x02\x01"))[0] == NOT_YOUR_TURN
    assert silent() == []
    client.wait(50)
    assert client.one(elect(1, b"9", 11, 10, 1, 50, b"\x02\x01"))[0] == OK
    assert silent() == [b"1", b"8"]
    client.one(refresh(b"8"))
    assert silent() == [b"1"]


def test_unregistered_node_cannot_claim(client: TableClient) -> None:
    assert client.one(elect(1, b"a", 0, 0)) == [NOT_HELD]
    client.all(register(b"a", 100), register(b"b"))
    assert client.one(elect(1, b"c", 2, 2)) == [NOT_HELD]
    client.pass_time(100)
    assert client.one(elect(1, b"a", 2, 2)) == [NOT_HELD]


@pytest.mark.shows("F4")
def test_lower_ranked_candidate_waits_exactly_its_turn(client: TableClient) -> None:
    client.all(register(b"a"), register(b"b"), register(b"c"))
    client.wait(5_000)
    assert client.one(elect(2, b"b", 3, 3, 1, 200)) == [NOT_YOUR_TURN, 200], "the first claim opens the election"
    client.wait(150)
    assert client.one(elect(3, b"c", 3, 3, 2, 200)) == [NOT_YOUR_TURN, 250]
    client.wait(49)
    assert client.one(elect(2, b"b", 3, 3, 1, 200)) == [NOT_YOUR_TURN, 1]
    client.wait(1)
    token = client.one(elect(2, b"b", 3, 3, 1, 200))[1]
    client.wait(300)
    client.one(release(JOB, 2, token, 1))
    revision = roster(client)[0]
    client.wait(10)
    assert client.one(elect(3, b"c", revision, 3, 1, 200)) == [NOT_YOUR_TURN, 200], "a new election has started"


@pytest.mark.shows("F4")
def test_roster_change_does_not_restart_turns(client: TableClient) -> None:
    client.all(register(b"a"), register(b"b"))
    client.one(elect(2, b"b", 2, 2, 1, 200))
    client.wait(200)
    client.one(register(b"c"))
    assert client.one(elect(2, b"b", 3, 3, 1, 200))[0] == OK


@pytest.mark.shows("I5")
def test_retried_claim_returns_same_lease(client: TableClient) -> None:
    client.one(register(b"a"))
    first = client.one(elect(1, b"a", 1, 1))
    assert client.one(elect(1, b"a", 1, 1)) == first


def test_plain_acquire_by_candidate_is_counted(client: TableClient) -> None:
    client.one(register(b"node1"))
    token = client.one(acquire(JOB, 1))[1]
    client.one(release(JOB, 1, token, 1))
    assert roster(client)[3][b"node1"][1:4] == (0, 0, 1)


def test_precedence_of_claim_rejections(client: TableClient) -> None:
    client.one(register(b"a"))
    assert client.one(elect(1, b"a", 0, 0, 1, 9, session=99)) == [SESSION_ENDED]
    client.one(acquire(JOB, 7))
    assert client.one(elect(1, b"b", 0, 0, 1, 9))[0] == HELD
    client.one(abandon(JOB, 7))
    assert client.one(elect(1, b"b", 0, 0, 1, 9)) == [NOT_HELD]
    assert client.one(elect(1, b"a", 0, 0, 1, 9))[0] == VERSION_DIFFERS
    assert client.one(elect(1, b"a", roster(client)[0], 1, 1, 9)) == [NOT_YOUR_TURN, 9]
    client.one([31, 5_000])
    assert client.one(elect(1, b"a", roster(client)[0], 1)) == [NOT_YET, 5_000]


@pytest.mark.parametrize(
    ("operation", "place"),
    [
        (register(b"a", name=b"-"), 1),
        (register(b""), 2),
        (register(b"n" * 256), 2),
        (register(b"a", LEASE_MIN_MS - 1), 3),
        (register(b"a", LEASE_MAX_MS + 1), 3),
        (register(b"a", info=b"i" * (limits.CANDIDATE_INFO_MAX_BYTES + 1)), 4),
        (refresh(b""), 2),
        (refresh(b"a", 0), 3),
        (unregister(b""), 2),
        (unregister(b"a", b""), 1),
        (elect(1, b"a", 1, 1, limits.CANDIDATES_PER_NAME_MAX), 11),
        (elect(1, b"a", 1, 1, 0, LEASE_MAX_MS + 1), 12),
        (elect(1, b"a", 1, 1, lease_ms=99), 3),
    ],
)
def test_out_of_range_argument_is_reported(client: TableClient, operation: list[Any], place: int) -> None:
    assert client.one(operation) == [INVALID, place]


def test_boundary_values_are_accepted(client: TableClient) -> None:
    info = b"i" * limits.CANDIDATE_INFO_MAX_BYTES
    assert client.one(register(b"n" * 255, LEASE_MIN_MS, info, b"n" * 255))[0] == OK
    assert client.one(register(b"a", LEASE_MAX_MS))[0] == OK
    last = elect(1, b"a", 2, 1, limits.CANDIDATES_PER_NAME_MAX - 1, LEASE_MAX_MS)
    assert client.one(last) == [NOT_YOUR_TURN, (limits.CANDIDATES_PER_NAME_MAX - 1) * LEASE_MAX_MS]


@pytest.mark.full
def test_candidates_per_name_are_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make())
    nodes = [b"n%d" % i for i in range(limits.CANDIDATES_PER_NAME_MAX)]
    assert client.all(*(register(node) for node in nodes))[-1][0] == OK
    assert client.all(register(b"one more"), register(nodes[0], info=b"changed"), register(b"x", name=b"other")) == [
        [LIMIT, 9],
        [OK, limits.CANDIDATES_PER_NAME_MAX + 1],
        [OK, limits.CANDIDATES_PER_NAME_MAX + 2],
    ]
    client.one(unregister(nodes[1]))
    assert client.one(register(b"one more"))[0] == OK


def test_total_number_of_candidates_is_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make(candidates_max=2))
    client.all(register(b"a", 100, name=b"x"), register(b"a", name=b"y"))
    assert client.one(register(b"a")) == [LIMIT, 7]
    client.pass_time(100)
    assert client.one(register(b"a"))[0] == OK, "expired candidates do not count"


def test_total_size_of_candidates_is_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make(candidates_bytes_max=10))
    assert client.one(register(b"abc", info=b"info")) == [OK, 1]
    assert client.all(register(b"d"), register(b"abc", info=b"info!")) == [[LIMIT, 8], [LIMIT, 8]]
    assert client.all(register(b"abc", info=b"inf"), register(b"d")) == [[OK, 2], [OK, 3]]


def test_reads_omit_candidates_expired_at_read_time() -> None:
    table = LeaseTable()
    client = TableClient(table)
    client.now = 50
    client.one(TICK)
    assert table.candidates(JOB, 50) == (0, 0, [])
    client.all(register(b"a", 100, b"info"), register(b"b"))
    token = client.one(elect(1, b"b", 2, 2))[1]
    b = (b"b", b"", 50, 50, None, 0, 0, 50)
    assert table.candidates(JOB, 149) == (token, token, [(b"a", b"info", 50, None, None, 0, 0, 50), b])
    assert table.candidates(JOB, 150) == (token, token, [b])
    assert table.candidates(JOB, 1 << 40) == (0, 0, [])
    assert (table.candidate_count, table.candidate_bytes) == (2, 9)
    client.all(unregister(b"a"), unregister(b"b"))
    assert (table.candidate_count, table.candidate_bytes) == (0, 0)


def state_with(*rosters: Any) -> list[Any]:
    return [b"tenure table", 1, 1, 5_000, 9, b"", 0, 1_000, [], [], 0, [], [], list(rosters), 1]


GOOD: list[Any] = [
    b"job",
    5,
    4,
    4_000,
    [[b"a", 2, 6_000, 1_000, 2_000, 3_000, 1, 0, b"info", 2_000], [b"b", 3, 4_000, 1_000, None, None, 0, 0, b"", None]],
]


@pytest.mark.shows("I6")
def test_rosters_are_restored() -> None:
    table = LeaseTable()
    table.restore(pack(state_with(GOOD)))
    assert table.snapshot() == pack(state_with(GOOD))
    assert table.freeze()()[:] == pack(state_with(GOOD))
    assert [row[0] for row in table.candidates(JOB, 5_000)[2]] == [b"a"]


@pytest.mark.parametrize(
    "damage",
    [
        lambda row: row.__setitem__(0, b"a b"),
        lambda row: row.__setitem__(1, 9),
        lambda row: row.__setitem__(1, 2),
        lambda row: row.__setitem__(2, 6),
        lambda row: row.__setitem__(3, 5_001),
        lambda row: row.__setitem__(4, []),
        lambda row: row.append(0),
        lambda row: row[4].reverse(),
        lambda row: row[4][1].__setitem__(0, b"a"),
        lambda row: row[4][0].__setitem__(0, b""),
        lambda row: row[4][0].__setitem__(1, 0),
        lambda row: row[4][0].__setitem__(2, 1_099),
        lambda row: row[4][0].__setitem__(2, 5_001 + LEASE_MAX_MS),
        lambda row: row[4][0].__setitem__(3, 5_001),
        lambda row: row[4][0].__setitem__(4, 999),
        lambda row: row[4][0].__setitem__(5, 5_001),
        lambda row: row[4][0].__setitem__(6, TOKEN_MAX + 1),
        lambda row: row[4][0].__setitem__(8, b"i" * (limits.CANDIDATE_INFO_MAX_BYTES + 1)),
        lambda row: row[4][0].__setitem__(9, 5_001),
    ],
)
@pytest.mark.shows("I6")
def test_invalid_roster_in_snapshot_is_rejected(damage: Callable[[Any], None]) -> None:
    row: Any = [*GOOD[:4], [list(candidate) for candidate in GOOD[4]]]
    damage(row)
    with pytest.raises(ValueError, match="not a snapshot"):
        LeaseTable().restore(pack(state_with(row)))


@pytest.mark.shows("I6")
def test_rosters_in_snapshot_must_be_unique_and_ordered() -> None:
    later: list[Any] = [b"other", 6, 0, None, [[b"a", 6, 6_000, 1_000, None, None, 0, 0, b"", None]]]
    table = LeaseTable()
    table.restore(pack(state_with(GOOD, later)))
    for wrong in ([later, GOOD], [GOOD, [b"job", *later[1:]]]):
        with pytest.raises(ValueError, match="not a snapshot"):
            table.restore(pack(state_with(*wrong)))

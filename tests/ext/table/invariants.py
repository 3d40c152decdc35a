"""Checks the lease table's invariants (I1 to I8 and I10) against each batch, its replies and its events."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

from tenure.cluster.protocol.codes import Op
from tests.ext.table.encoding import HEADER, Unreadable, decode, decode_all
from tests.ext.table.invariants_records import RecordChecker

GRANTED, RELEASED, EXPIRED, MARKED, FREED, VACATED, ABANDONED, EXTENDED = range(1, 9)
ACQUIRE, ACQUIRE_ALL, SESSION_OPEN = 1, 2, 12


class Row(NamedTuple):
    """A lease as it is stored in a snapshot."""

    acq_id: bytes
    name: bytes
    slot: int
    token: int
    granted: int
    deadline: int
    lease_ms: int
    min_ms: int
    max_leaders: int
    session: int
    flags: int
    node_id: bytes
    metadata: bytes

    @property
    def dead(self) -> bool:
        return bool(self.flags & 2)


immutable_fields = attrgetter(
    "acq_id", "name", "slot", "granted", "lease_ms", "min_ms", "max_leaders", "node_id", "metadata"
)
"""Extracts the fields of a lease that never change."""

Read = Callable[[bytes], Any]


def read_whole(snapshot: bytes) -> Any:
    """Decode a snapshot with the tests' own decoder, and check that no bytes follow it."""
    state, end = decode(snapshot)
    assert end == len(snapshot), "I6: trailing bytes after the snapshot"
    return state


class State:
    """A decoded snapshot."""

    def __init__(self, snapshot: bytes, read: Read = read_whole) -> None:
        state = read(snapshot)
        (
            _,
            self.level,
            self.epoch,
            self.now,
            self.next_token,
            self.cluster_id,
            self.grants_from,
            self.longest_ms,
            sessions,
            leases,
            self.forgotten,
            records,
            writes,
            self.next_event,
        ) = state
        self.records = {row[0]: (row[1], row[2], row[3], row[4]) for row in records}
        self.writes = [(row[0], row[1], row[2]) for row in writes]
        versions, remembered = [row[2] for row in records], [row[1] for row in writes]
        assert versions == sorted(set(versions)), "I6: records out of order"
        assert remembered == sorted(set(remembered)), "I6: writes out of order"
        assert len(self.records) == len(records), "I10: duplicate record key"
        self.sessions = {row[0]: row[1] for row in sessions}
        self.leases = {row[3]: Row(*row) for row in leases}
        assert list(self.sessions) == sorted(self.sessions), "I6: sessions out of order"
        assert list(self.leases) == sorted(self.leases), "I6: leases out of order"
        assert len(self.leases) == len(leases), "I2: duplicate token"

    def ends(self, lease: Row) -> int:
        return max(lease.deadline, self.sessions[lease.session]) if lease.session else lease.deadline

    def occupants(self) -> list[Row]:
        return [lease for lease in self.leases.values() if self.ends(lease) > self.now]


def check_state(state: State) -> None:
    """Check the invariants of a single state."""
    places: dict[tuple[bytes, int], int] = {}
    owners: set[tuple[bytes, bytes]] = set()
    by_name: dict[bytes, list[Row]] = {}
    for lease in state.leases.values():
        place = (lease.name, lease.slot)
        assert places.setdefault(place, lease.token) == lease.token, (
            f"I1: two leases in slot {lease.slot} of {lease.name!r}"
        )
        assert 0 < lease.token < state.next_token, "I2: a lease has a token that was never issued"
        assert lease.token not in state.sessions, "I2: a lease and a session share a token"
        assert not lease.session or state.sessions[lease.session] > state.now, "a lease belongs to an expired session"
    for name, version, token, _ in state.records.values():
        assert 0 < version < state.next_token, "I2: a record has a version that was never issued"
        assert (token > 0) == (name != b""), "I10: a record has only one of a lease name and a token"
    for lease in state.occupants():
        by_name.setdefault(lease.name, []).append(lease)
        if not lease.dead:
            assert (lease.name, lease.acq_id) not in owners, "I5: one acquisition id holds a name twice"
            owners.add((lease.name, lease.acq_id))
    for name, occupants in by_name.items():
        limit = min(lease.max_leaders for lease in occupants)
        assert len(occupants) <= limit, (
            f"I1: {name!r} has {len(occupants)} occupants, but one of them set max_leaders={limit}"
        )


def numbers_in(operation: int, answer: list[Any]) -> set[int]:
    """Return the tokens or the session id that a successful reply contains."""
    if operation in (ACQUIRE, SESSION_OPEN):
        return {answer[1]}
    return {grant[0] for grant in answer[1]} if operation == ACQUIRE_ALL else set()


def operations_with_replies(batch: bytes, answers: list[Any]) -> list[tuple[list[Any], list[Any]]]:
    """Pair each well-formed operation in the batch with its reply."""
    pairs: list[tuple[list[Any], list[Any]]] = []
    at = HEADER.size
    for answer in answers:
        try:
            operation, at = decode(batch, at)
        except Unreadable:
            break
        if isinstance(operation, list) and operation and answer != [6, 0]:
            pairs.append((operation, answer))
    return pairs


class InvariantChecker:
    """Checks the lease table's invariants after every batch.

    Pass each batch and its outcome to `observe`, in order. It raises an AssertionError that names the violated
    invariant.
    """

    def __init__(self, snapshot: bytes, sweep_max: int, read: Read = read_whole) -> None:
        self._read = read
        self.before = State(snapshot, read)
        self.sweep_max = sweep_max
        self.record_checker = RecordChecker()
        self.newest = self.before.next_token - 1  # The highest token or session id issued so far.
        self.ended: set[int] = set()
        # The token in each slot according to the events. A released lease may still occupy its slot.
        self.slots = {(lease.name, lease.slot): token for token, lease in self.before.leases.items()}
        self.released = {token for token, lease in self.before.leases.items() if lease.dead}

    def observe(self, batch: bytes, replies: bytes, events: bytes, snapshot: bytes) -> None:
        after = State(snapshot, self._read)
        answers = decode_all(replies)
        happened = decode_all(events)
        asked = operations_with_replies(batch, answers)
        check_state(after)
        self._check_time(after, happened, any(operation[0] == Op.INIT for operation, _ in asked))
        self._check_grace_period(after, happened)
        self._check_answers(batch, answers, asked, happened)
        self._check_sweep(happened, after)
        for event in happened:
            self._follow(*event)
        self._check_events_complete(after)
        self._check_surviving_leases(after, happened)
        self.record_checker.observe(self.before, after, asked)
        if all(answer[0] != 0 for answer in answers):
            self._check_nothing_changed(after)
        self.before = after

    def _check_time(self, after: State, happened: list[Any], may_form: bool) -> None:
        assert after.now >= self.before.now, "I3: cluster time decreased"
        assert after.epoch >= self.before.epoch, "I3: the epoch decreased"
        assert after.level >= self.before.level, "I3: the format level decreased"
        assert after.next_token >= self.before.next_token, "I2: the token counter decreased"
        counted = after.next_event - self.before.next_event
        # The event counter jumps ahead when a new group is formed.
        assert counted >= len(happened), "an event was not numbered"
        assert counted == len(happened) or may_form, "an event number was skipped"

    def _check_grace_period(self, after: State, happened: list[Any]) -> None:
        """Check that a restored state grants nothing until the longest lease time ever used has passed.

        A longer lease time that first appears later in the same batch does not extend this grace period.
        """
        assert after.grants_from >= self.before.grants_from, "I8: the grace period was shortened"
        if self.before.cluster_id and not after.cluster_id:
            assert after.grants_from >= after.now + self.before.longest_ms, "I8: restored without a grace period"
        elif after.grants_from > after.now and self.before.grants_from == after.grants_from:
            assert GRANTED not in {event[0] for event in happened}, "I8: granted during the grace period"
        if after.grants_from and after.cluster_id and not self.before.cluster_id:
            assert after.grants_from >= after.now + self.before.longest_ms, "I8: the new group has no grace period"

    def _check_answers(
        self, batch: bytes, answers: list[Any], asked: list[tuple[list[Any], list[Any]]], happened: list[Any]
    ) -> None:
        expected = 0
        if len(batch) >= HEADER.size:
            level, zero, zeros, count, _, _ = HEADER.unpack_from(batch)
            expected = count if level == 1 and not zero and not zeros and count <= len(batch) - HEADER.size else 0
        assert len(answers) == expected, f"I7: {len(answers)} replies to {expected} operations"
        replied_tokens: set[int] = set()
        for operation, answer in asked:
            if answer[0] != 0:
                continue
            numbers = numbers_in(operation[0], answer)
            assert not self.ended & numbers, "I5: the token of an ended lease was issued again"
            replied_tokens |= numbers
        assert replied_tokens >= {event[3] for event in happened if event[0] == GRANTED}, (
            "I4: a grant is missing from the replies"
        )

    def _check_sweep(self, happened: list[Any], after: State) -> None:
        """Check that the batch starts by sweeping the earliest expired leases, in order and up to the sweep limit."""
        swept = []
        for kind, _, _, token, _, _ in happened:
            if kind not in (EXPIRED, VACATED):
                break
            lease = self.before.leases[token]
            end = self.before.ends(lease)
            assert end <= after.now, "I7: a lease expired before its deadline"
            swept.append((end, token))
        first = swept[: self.sweep_max]
        assert first == sorted(first), "I7: swept out of order"
        over = sorted((self.before.ends(lease), lease.token) for lease in self.before.leases.values())
        due = [entry for entry in over if entry[0] <= after.now][: len(first)]
        if after.epoch == self.before.epoch:
            assert first == due, "I7: the sweep skipped an earlier lease"

    def _follow(self, kind: int, name: bytes, slot: int, token: int, node_id: bytes, detail: int | bytes) -> None:
        """Update the expected slots from one event."""
        place = (name, slot)
        if kind == GRANTED:
            occupant = self.slots.get(place)
            assert occupant is None or occupant in self.released, (
                f"I7: {name!r} was granted before the end of {occupant} was reported"
            )
            assert token > self.newest, "I2: tokens do not increase"
            if occupant is not None:
                self.ended.add(occupant)
            self.newest = token
            self.slots[place] = token
            return
        assert self.slots.get(place) == token, f"I7: an event about {token}, which does not occupy its slot"
        assert token not in self.ended, "I7: an event about an ended lease"
        if kind == RELEASED:
            assert token not in self.released, "I5: released twice"
            self.released.add(token)
        elif kind not in (MARKED, EXTENDED):
            assert kind == FREED or (kind == VACATED) == (token in self.released), "I7: wrong event type for this lease"
            self.ended.add(token)
            del self.slots[place]

    def _check_events_complete(self, after: State) -> None:
        for place, token in list(self.slots.items()):
            if token not in after.leases:
                assert token in self.released, f"I7: lease {token} vanished without an event"
                self.ended.add(token)
                del self.slots[place]
        assert set(self.slots.values()) == set(after.leases), "I7: a lease appeared without an event"
        assert not self.ended & set(after.leases), "I5: an ended lease reappeared"

    def _check_surviving_leases(self, after: State, happened: list[Any]) -> None:
        marked = {event[3] for event in happened if event[0] in (MARKED, RELEASED)}
        for token, lease in after.leases.items():
            earlier = self.before.leases.get(token)
            if earlier is None:
                continue
            assert immutable_fields(lease) == immutable_fields(earlier), "I4: an immutable lease field changed"
            if self.before.ends(earlier) <= after.now:
                # The deadline may have been copied from the expired session to the lease, so compare effective
                # deadlines.
                untouched = (self.before.ends(earlier), earlier.flags)
                assert (after.ends(lease), lease.flags) == untouched, "I7: an expired lease was modified"
            if token not in marked:
                assert lease.flags == earlier.flags, "I4: flags changed without an event"
                assert after.ends(lease) >= self.before.ends(earlier), "I4: a lease was shortened"
                assert earlier.flags == 0 or after.ends(lease) == self.before.ends(earlier), (
                    "I4: a revoked or dead lease was extended"
                )

    def _check_nothing_changed(self, after: State) -> None:
        assert after.next_token == self.before.next_token, "I4: a rejected request consumed a token"
        for token, lease in after.leases.items():
            earlier = self.before.leases.get(token)
            assert earlier is not None, "I4: a rejected request granted a lease"
            assert after.ends(lease) == self.before.ends(earlier), "I4: a rejected request extended a lease"
            assert lease.flags == earlier.flags, "I4: a rejected request ended a lease"
        for token, earlier in self.before.leases.items():
            assert token in after.leases or self.before.ends(earlier) <= after.now, "I4: a live lease was removed"

"""The keys of a supervisor whose calls keep ending without a success, and from when that is a problem.

A process that is killed by a call cannot report it, and one that is restarted forgets its errors. So the holder of a
key writes a record if its first call is slow or follows repeated crashes, or if the key keeps failing or asks to wait.
It deletes the record when a call succeeds. If the next holder finds the record, it adds its own call. Healthy keys
therefore store nothing, however many there are. ``recipes/supervision/first_calls.py`` has the exact rules.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from tenure.core.codec import MALFORMED, Codec
from tenure.core.requests import Requests
from tenure.core.values import Record
from tenure.electors.reports.progress import EXCUSED_CALLS, ExpectedInterval, SlotProgress, UnfinishedCall, overdue_at
from tenure.electors.reports.records import UNFINISHED_KEYS, log_unreadable

# How many further keys a message lists.
SUSPECTS_NAMED: Final = 4


class UnfinishedKey(NamedTuple):
    """The record of a key whose calls have not succeeded. Times are on the backend's clock.

    Attributes:
        since: when the first of those calls began.
        token, began: the lease and the start of the latest call, which may still be running.
        interrupted: the number of earlier calls.
        longest: the longest of those. Each counts until the next one began, because nobody has recorded its end.
        in_crash_loop: one of the calls was made by a replica that keeps crashing, in a process that started after
            ``since``.
        has_failed: one of the calls has timed out, or they have kept raising.
        late_at: if a call has asked to wait, ``late_after`` after the end of the first wait. Otherwise 0.
        slow_error_on: the replica on which a call has raised slowly, until another replica makes a call.
    """

    supervisor: str
    key: str
    late_after: float
    since: float
    token: int
    began: float
    interrupted: int = 0
    longest: tuple[UnfinishedCall, ...] = ()
    in_crash_loop: bool = False
    has_failed: bool = False
    late_at: float = 0.0
    slow_error_on: str = ""

    def followed_by(self, call: UnfinishedKey) -> UnfinishedKey:
        """Add the first call of a later term."""
        calls = sorted([*self.longest, self._latest_call(call.began)], key=lambda each: each.seconds)
        return call._replace(
            since=self.since,
            interrupted=self.interrupted + 1,
            longest=tuple(calls[-EXCUSED_CALLS:]),
            in_crash_loop=self.in_crash_loop or call.in_crash_loop,
            has_failed=self.has_failed,
            late_at=self.late_at,
            slow_error_on=self.slow_error_on,
        )

    def has_waited_too_long(self, now: float) -> bool:
        return 0 < self.late_at <= now

    def is_problem(self, now: float) -> bool:
        """Return whether the health check reports this key.

        A key that has failed or waited too long is a problem until it succeeds. Otherwise, it takes at least two
        interrupted calls. The key is then a problem when a leader's slot with the same calls would be overdue (see
        ``overdue_at``). In a crash loop it is a problem at once, because the crashes already show that the calls are
        not merely long.
        """
        if self.has_failed or self.has_waited_too_long(now):
            return True
        if self.interrupted < EXCUSED_CALLS:
            return False
        progress = SlotProgress(0, unfinished=(*self.longest, self._latest_call(now)))
        return self.in_crash_loop or now > overdue_at(progress, ExpectedInterval(0.0, self.late_after), self.since)

    def _latest_call(self, until: float) -> UnfinishedCall:
        return UnfinishedCall(self.token, round(until - self.began))

    def encoded(self) -> bytes:
        return json.dumps(_CODEC.dump(self)).encode()


_CODEC: Final = Codec(UnfinishedKey, check_types=True)


def record_prefix(supervisor: str) -> bytes:
    return UNFINISHED_KEYS + _hashed(supervisor) + b"/"


def record_key(supervisor: str, key: str) -> bytes:
    return record_prefix(supervisor) + _hashed(key)


def _hashed(text: str) -> bytes:
    """Return a short hash, because a name or key may be too long to fit into a record key beside the prefix."""
    return sha256(text.encode(errors="replace")).hexdigest()[:32].encode()


def unfinished_key_in(record: Record | None) -> UnfinishedKey | None:
    if record is None:
        return None
    try:
        found: UnfinishedKey = _CODEC.load(json.loads(record.value))
    except MALFORMED as error:
        log_unreadable(error)
        return None
    return found


async def list_unfinished_keys(requests: Requests, prefix: bytes = UNFINISHED_KEYS) -> list[UnfinishedKey]:
    return [found for _, record in await requests.records(prefix) if (found := unfinished_key_in(record))]


def describe_failed(key: str) -> str:
    return f"The key {key!r:.60} has failed or hung, and is not known to have succeeded since."


def describe_waiting(key: str) -> str:
    return f"The key {key!r:.60} has raised NotDone, and has not succeeded within late_after of its first wait's end."


def describe_unfinished(keys: Sequence[UnfinishedKey], now: float) -> str:
    """Name the likely cause, which is the key that was present at the most interruptions."""
    worst, *rest = sorted(keys, key=lambda each: (-each.interrupted, each.since, each.key))
    if worst.has_failed:
        return describe_failed(worst.key)
    if worst.has_waited_too_long(now):
        return describe_waiting(worst.key)
    others = ""
    if rest:
        named = ", ".join(f"{each.key!r:.60}" for each in rest[:SUSPECTS_NAMED])
        more = f" and {len(rest) - SUSPECTS_NAMED} more" if len(rest) > SUSPECTS_NAMED else ""
        others = f" The cause may also be another key that was interrupted: {named}{more}."
    return (
        f"The key {worst.key!r:.60} is not served, because {worst.interrupted} calls in a row were interrupted.{others}"
        " If its processes are killed, check their logs and the memory limit. If the calls hang, set a timeout. If they"
        " are only long, raise late_after."
    )

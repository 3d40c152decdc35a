"""Acquires a lease by election: poll the candidates, run the strategy, claim the lease if elected, and repeat.

The client never decides on its own. The lease table grants a claim only if the set of candidates is still the one that
the strategy saw.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tenure.cluster.client import replies
from tenure.cluster.client.acquire import AcquireRequest, Phase
from tenure.cluster.client.election.candidates import CandidatePoll, read_candidate_poll
from tenure.cluster.client.election.registrations import Registrations
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation, OperationRequest
from tenure.cluster.client.renewal import Sessions
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.watch_requests import WatchRequest, lease_events
from tenure.cluster.protocol.codes import Op, Status
from tenure.core import arguments
from tenure.core.backend import EventPage, Grants, Steps
from tenure.core.candidates import Strategy
from tenure.core.pause import TimedPause
from tenure.core.ranking import free_slots, turn_of
from tenure.core.values import WatchGap

# The poll interval while the lock is free and other candidates have priority. Polls are cheap, because the Raft leader
# serves them from memory.
POLL_S: Final = 0.1
# The poll interval while the lock is held. An event normally wakes the caller, so this only covers missed events and
# changes that produce none.
HELD_POLL_S: Final = 1.0
# The limit on immediate retries after the candidates changed, so that constant changes do not cause a busy loop.
CONFLICT_RETRIES_MAX: Final = 3
_REFUSALS: Final = (Status.NOT_HELD, Status.VERSION_DIFFERS, Status.NOT_YOUR_TURN)


class ElectRequest(NamedTuple):
    """The extra arguments of an ELECT operation. See docs/protocol.md."""

    revision: int
    size: int
    place: int
    claim_ms: int
    passed: bytes


class ClaimRequest(AcquireRequest):
    """One attempt to claim the lease.

    If the claim is rejected although the lock is free, the result is None and the reply is stored in ``refused``.
    """

    refused: Reply = []  # noqa: RUF012  (the shared default is never mutated)

    def __init__(
        self,
        sessions: Sessions,
        registrations: Registrations,
        spec: arguments.AcquireSpec,
        claim: ElectRequest,
        timeout_s: float,
    ) -> None:
        super().__init__(sessions, spec, timeout_s)
        self._registrations = registrations
        self._claim = claim

    def ask(self) -> bool:
        return False

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.ELECT), *super().operation(now)[1:], *self._claim)

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] in _REFUSALS and self.phase is not Phase.ORPHAN:
            self.refused = reply
            if reply[0] == Status.NOT_HELD:
                self._registrations.lapsed(self.spec.names[0], self.spec.node_id)
            self._deliver(None)
        else:
            super().on_reply(reply, base)


class ElectionPause(TimedPause):
    """A sleep between polls, which ends early when the client closes or the lease changes.

    Args:
        after: the sequence number of the last event that the caller has seen. If None, events do not end the sleep.
    """

    reads = False

    def __init__(self, dispatcher: Dispatcher, pause_s: float, name: bytes, after: int | None) -> None:
        super().__init__(dispatcher, dispatcher.clock() + pause_s)
        self._dispatcher = dispatcher
        self._name = name
        self._after = after
        self._watch: WatchRequest | None = None

    def begin(self) -> None:
        super().begin()
        if self.waiter is not None:
            self._start_watch()

    def _start_watch(self) -> None:
        if self._after is not None:
            watch = self._watch = lease_events(self._dispatcher, self._name, self._after, False)
            watch.waiter = self
            watch.begin()

    def finish(self, page: EventPage | None, error: BaseException | None = None) -> bool:
        """Handle a page of events from the watch. If the watch failed, only the timer ends the sleep."""
        self._watch = None
        if self.waiter is None or page is None:
            return False
        items, self._after = page
        # The watch matches by prefix, so it also reports events for other names.
        shown = self._name.decode("ascii")
        if any(isinstance(each, WatchGap) or each.name == shown for each in items):
            self._end()
        else:
            self._start_watch()
        return True

    def give_up(self) -> None:
        super().give_up()
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.give_up()


class ElectedAcquire:
    """One call that acquires a lease by election. ``choose`` runs the strategy in the caller's thread or task."""

    def __init__(
        self,
        sessions: Sessions,
        registrations: Registrations,
        spec: arguments.AcquireSpec,
        strategy: Strategy,
        claim_ms: int,
        timeout_s: float,
    ) -> None:
        self._sessions = sessions
        self._dispatcher = sessions.dispatcher
        self._registrations = registrations
        self._clock = sessions.dispatcher.clock
        self._name = spec.names[0].decode("ascii")
        self._strategy = strategy
        self._claim_ms = claim_ms
        self._claim: ClaimRequest | None = None
        self._spec = spec._replace(wait_ms=0)
        self._node_id = spec.node_id.decode("utf-8", "replace")
        self._until = self._clock() + spec.wait_ms / 1000
        # All requests share one deadline: the wait time plus the timeout.
        self._limit = self._until + timeout_s
        self._choice = ""
        self._conflicts = 0
        self._hint_s = POLL_S
        self._grants_in_ms = 0
        self._watch_after: int | None = None
        # True if a ``Candidacy`` of this client renews the registration, false if the application does so itself.
        self._kept = self._is_registered()

    def steps(self) -> Steps[Grants]:
        while True:
            claim = self._claim = self.choose((yield self.poll()))
            if claim is not None:
                leases: Grants = yield claim
                if leases is not None:
                    leases[0].choice = self._choice
                    return leases
                self.refused(claim.refused)
            pause = self.pause()
            if pause is None:
                return None
            yield pause

    def give_up(self) -> None:
        if self._claim is not None:
            self._claim.give_up()

    def _is_registered(self) -> bool:
        return self._registrations.keeps(self._spec.names[0], self._spec.node_id)

    def poll(self) -> OperationRequest:
        """Return the request that fetches the candidates."""
        frame = (int(Op.CANDIDATES), self._name.encode("ascii"))
        operation = Operation(f"acquire {self._name!r}", frame, lambda reply: read_candidate_poll(self._name, reply))
        return OperationRequest(self._dispatcher, operation, self._remaining_s())

    def _remaining_s(self) -> float:
        return max(arguments.TIMEOUT_MIN_S, self._limit - self._clock())

    def choose(self, poll: CandidatePoll) -> ClaimRequest | None:
        """Run the strategy and return the claim to send, or None if this candidate cannot claim the lease now."""
        self._hint_s = POLL_S
        self._grants_in_ms = round(poll.grants_in * 1000)
        free = free_slots(self._spec.max_leaders, poll.limits)
        leading = any(info.leading and info.node_id == self._node_id for info in poll.view)
        blocked_s = poll.grants_in or (poll.ends_in if leading or not free else 0.0)
        self._watch_after = poll.event if blocked_s else None
        if blocked_s:
            self._hint_s = min(blocked_s, HELD_POLL_S)
            return None
        if all(info.node_id != self._node_id for info in poll.view):
            self._dispatcher.post(self._registrations.lapsed, self._spec.names[0], self._spec.node_id)
            return None
        turn = turn_of(self._strategy, poll.view, self._node_id, free)
        if turn is None:
            return None
        self._choice = turn.choice
        passed = sum(1 << index for index, info in enumerate(poll.view) if info.node_id in turn.passed)
        bitmap = passed.to_bytes((passed.bit_length() + 7) // 8, "little")
        claim = ElectRequest(poll.view.revision, len(poll.view), turn.place, self._claim_ms, bitmap)
        return ClaimRequest(self._sessions, self._registrations, self._spec, claim, self._remaining_s())

    def refused(self, reply: Reply) -> None:
        """Handle a rejected claim. An empty ``reply`` means that the lock is held."""
        if not reply or reply[0] != Status.VERSION_DIFFERS:
            self._conflicts = 0
        if reply and reply[0] == Status.VERSION_DIFFERS:
            self._conflicts += 1
        elif reply and reply[0] == Status.NOT_YOUR_TURN:
            self._hint_s = min(replies.number(reply, 1) / 1000, POLL_S)

    def _pause_s(self) -> float | None:
        """Return the seconds to sleep before the next poll, or None to stop.

        Polling stops when the wait time is over, or when the candidacy was closed and so can no longer win.

        Raises:
            Unavailable: the wait time is over, and the restored group is not granting leases yet.
        """
        if self._kept and not self._is_registered() and not self._dispatcher.closing:
            return None
        if 0 < self._conflicts <= CONFLICT_RETRIES_MAX:
            return 0.0
        self._conflicts = 0
        left_s = self._until - self._clock()
        if left_s <= 0 and self._grants_in_ms:
            raise replies.refusal([int(Status.NOT_YET), self._grants_in_ms], f"acquire {self._name!r}")
        # Cluster time advances in milliseconds, so polling sooner than that would return the same result.
        return None if left_s <= 0 else min(left_s, max(0.001, self._hint_s))

    def pause(self) -> ElectionPause | None:
        """Return the sleep before the next poll, or None to stop polling. See ``_pause_s``."""
        pause_s = self._pause_s()
        return (
            None
            if pause_s is None
            else ElectionPause(self._dispatcher, pause_s, self._spec.names[0], self._watch_after)
        )

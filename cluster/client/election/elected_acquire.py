"""An acquisition by election: look at the candidates, let the strategy choose, claim, pause, look again.

Nothing here grants a lease. The log does, and only against the very view that the strategy saw.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tenure.cluster.client import replies
from tenure.cluster.client.acquire import AcquireRequest, Phase
from tenure.cluster.client.election.candidates import Look, read_look
from tenure.cluster.client.election.registrations import Registrations
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation, VerbRequest
from tenure.cluster.client.renewal import Sessions
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.watch_requests import WatchRequest, lease_events
from tenure.cluster.protocol.codes import Op, Status
from tenure.core import arguments
from tenure.core.backend import Grants, Steps
from tenure.core.candidates import Strategy, place_in
from tenure.core.errors import closing_error
from tenure.core.runtime.env import Timer
from tenure.core.runtime.waiters import Waiter
from tenure.core.values import WatchGap
from tenure.core.watch import Page

# How often a caller looks again while the name is free and others may claim it first. The raft leader answers from memory.
LOOK_EVERY_S: Final = 0.1
# While the name is held, an event wakes the caller. This covers missed events, and changes that are no events.
HELD_LOOK_EVERY_S: Final = 1.0
# Candidates that change at every look must not keep the caller busy.
OVERTAKEN_MAX: Final = 3
_REFUSALS: Final = (Status.NOT_HELD, Status.VERSION_DIFFERS, Status.NOT_YOUR_TURN)


class ElectRequest(NamedTuple):
    """See ELECT in docs/protocol.md."""

    revision: int
    size: int
    place: int
    claim_ms: int


class ClaimRequest(AcquireRequest):
    """One claim. If the log refuses it although the name is free, the reply is in ``refused``, and the caller gets None."""

    refused: Reply = []  # noqa: RUF012  (replaced, never changed)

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


class ElectionPause:
    """A pause. It ends early when the client closes, and at an event of the name.

    Args:
        after: the number of the last event that the caller has seen. None: events do not end the pause.
    """

    waiter: Waiter | None = None
    reads = False

    def __init__(self, dispatcher: Dispatcher, pause_s: float, name: bytes, after: int | None) -> None:
        self._dispatcher = dispatcher
        self._pause_s = pause_s
        self._name = name
        self._after = after
        self._timer: Timer | None = None
        self._watch: WatchRequest | None = None

    def begin(self) -> None:
        if self.waiter is None:
            return
        if self._dispatcher.closing:
            self.close()
            return
        self._dispatcher.open_calls[self] = None
        self._timer = self._dispatcher.call_later(self._pause_s, self._end)
        self._watch_on()

    def _watch_on(self) -> None:
        if self._after is not None:
            watch = self._watch = lease_events(self._dispatcher, self._name, self._after, False)
            watch.waiter = self
            watch.begin()

    def finish(self, page: Page | None, error: BaseException | None = None) -> bool:
        """The watch has a page. Without one, only the timer ends the pause."""
        self._watch = None
        if self.waiter is None or page is None:
            return False
        told, self._after = page
        # The watch reports all names that begin like this one.
        shown = self._name.decode("ascii")
        if any(isinstance(each, WatchGap) or each.name == shown for each in told):
            self._end()
        else:
            self._watch_on()
        return True

    def give_up(self) -> None:
        self.waiter = None
        if self._timer is not None:
            self._timer.cancel()
        self._dispatcher.open_calls.pop(self, None)
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.give_up()

    def _end(self, error: BaseException | None = None) -> None:
        waiter = self.waiter
        self.give_up()
        if waiter is not None:
            waiter.finish(None, error)

    def close(self) -> None:
        self._end(closing_error("acquire"))

    def on_stopped(self) -> None:
        self.close()


class ElectedAcquire:
    """One caller's way to a name. ``choose`` runs the strategy, in the caller's thread or task."""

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
        # All requests share the timeout, which begins when the wait is over.
        self._limit = self._until + timeout_s
        self._overtaken = 0
        self._hint_s = LOOK_EVERY_S
        self._grants_in_ms = 0
        self._watch_after: int | None = None
        # Whether a candidacy of this client keeps the candidate registered, rather than the application itself.
        self._kept = self._stands()

    def steps(self) -> Steps[Grants]:
        while True:
            claim = self._claim = self.choose((yield self.look()))
            if claim is not None:
                leases: Grants = yield claim
                if leases is not None:
                    return leases
                self.refused(claim.refused)
            pause = self.pause()
            if pause is None:
                return None
            yield pause

    def give_up(self) -> None:
        if self._claim is not None:
            self._claim.give_up()

    def _stands(self) -> bool:
        return self._registrations.keeps(self._spec.names[0], self._spec.node_id)

    def look(self) -> VerbRequest:
        """The request for the candidates."""
        frame = (int(Op.CANDIDATES), self._name.encode("ascii"))
        operation = Operation(f"acquire {self._name!r}", frame, lambda reply: read_look(self._name, reply))
        return VerbRequest(self._dispatcher, operation, self._patience_s())

    def _patience_s(self) -> float:
        return max(arguments.TIMEOUT_MIN_S, self._limit - self._clock())

    def choose(self, look: Look) -> ClaimRequest | None:
        """The claim to make now, or None if the node id is not elected."""
        self._hint_s = LOOK_EVERY_S
        self._grants_in_ms = round(look.grants_in * 1000)
        self._watch_after = look.event if look.free_in else None
        if look.free_in:
            self._hint_s = min(look.free_in, HELD_LOOK_EVERY_S)
            return None
        if all(info.node_id != self._node_id for info in look.view):
            self._dispatcher.post(self._registrations.lapsed, self._spec.names[0], self._spec.node_id)
            return None
        place = place_in(self._strategy, look.view, self._node_id)
        if place is None:
            return None
        claim = ElectRequest(look.view.revision, len(look.view), place, self._claim_ms)
        return ClaimRequest(self._sessions, self._registrations, self._spec, claim, self._patience_s())

    def refused(self, reply: Reply) -> None:
        """Handle the reply to a refused claim. Empty: the name is held."""
        if not reply or reply[0] != Status.VERSION_DIFFERS:
            self._overtaken = 0
        if reply and reply[0] == Status.VERSION_DIFFERS:
            self._overtaken += 1
        elif reply and reply[0] == Status.NOT_YOUR_TURN:
            self._hint_s = min(replies.number(reply, 1) / 1000, LOOK_EVERY_S)

    def _pause_s(self) -> float | None:
        """Seconds to wait before the next look. None if the time is over, or if the candidacy was closed, so that the candidate cannot
        win any more.

        Raises Unavailable if the group grants no leases yet.
        """
        if self._kept and not self._stands() and not self._dispatcher.closing:
            return None
        if 0 < self._overtaken <= OVERTAKEN_MAX:
            return 0.0
        self._overtaken = 0
        left_s = self._until - self._clock()
        if left_s <= 0 and self._grants_in_ms:
            raise replies.refusal([int(Status.NOT_YET), self._grants_in_ms], f"acquire {self._name!r}")
        # Cluster time has steps of a millisecond: an earlier look would find the same.
        return None if left_s <= 0 else min(left_s, max(0.001, self._hint_s))

    def pause(self) -> ElectionPause | None:
        """What to wait for before the next look, or None: see ``_pause_s``."""
        pause_s = self._pause_s()
        return (
            None
            if pause_s is None
            else ElectionPause(self._dispatcher, pause_s, self._spec.names[0], self._watch_after)
        )

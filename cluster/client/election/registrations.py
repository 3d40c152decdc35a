"""Renews candidate registrations in batches, for as long as this process uses them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from tenure.cluster.client.election.candidates import EncodedCandidate
from tenure.cluster.client.link.dispatcher import Dispatcher, LinkListener
from tenure.cluster.client.link.request import Request
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.limits import ACQUIRE_ALL_MAX_NAMES
from tenure.runtime import logs
from tenure.runtime.env import Timer

logger = logs.Logger(__name__)

REFRESHES_PER_TTL: Final = 3
UNREGISTER_S: Final = 5.0


class RegisterRequest(Request):
    """Registers a candidate again after the cluster has dropped its registration."""

    background = True

    def __init__(self, registration: CandidateRegistration) -> None:
        self._registration = registration

    def operation(self, now: float) -> Sequence[Any]:
        registration = self._registration
        encoded = registration.encoded
        return (int(Op.CANDIDATE_REGISTER), registration.name, encoded.node_id, registration.ttl_ms, encoded.info)

    def on_reply(self, reply: Reply, base: float) -> None:
        self._registration.answered(reply)

    def on_malformed(self) -> None:
        self._registration.answered([int(Status.INVALID)])

    def on_deadline(self, unknown: bool) -> float | None:
        return self._registration.group.next_due()


class RefreshRequest(Request):
    """Renews several registrations of one candidate in one operation."""

    background = True

    def __init__(self, group: RenewalGroup, registrations: Sequence[CandidateRegistration]) -> None:
        self._group = group
        self._registrations = registrations

    def operation(self, now: float) -> Sequence[Any]:
        names = [registration.name for registration in self._registrations]
        return (int(Op.CANDIDATE_REFRESH_ALL), names, self._group.node_id, self._group.ttl_ms)

    def on_reply(self, reply: Reply, base: float) -> None:
        lapsed = reply[1] if reply[0] == Status.OK and type(reply[1]) is list else range(len(self._registrations))
        for index in lapsed:
            self._registrations[index].lapsed()
        self._group.refreshed(self)

    def on_malformed(self) -> None:
        self._group.refreshed(self)

    def on_deadline(self, unknown: bool) -> float | None:
        return self._group.next_due()


class UnregisterRequest(Request):
    """Removes one registration. The request is listed in ``leaving`` while it is pending."""

    background = True

    def __init__(self, key: tuple[bytes, bytes], leaving: dict[tuple[bytes, bytes], UnregisterRequest]) -> None:
        self._key = key
        self._leaving = leaving

    def operation(self, now: float) -> Sequence[Any]:
        return (int(Op.CANDIDATE_UNREGISTER), *self._key)

    def on_reply(self, reply: Reply, base: float) -> None:
        self._settled()

    def on_malformed(self) -> None:
        self._settled()

    def on_deadline(self, unknown: bool) -> float | None:
        self._settled()
        return None

    def on_stopped(self) -> None:
        self._settled()

    def _settled(self) -> None:
        if self._leaving.get(self._key) is self:
            del self._leaving[self._key]


class CandidateRegistration:
    """One candidate registration of this process, used only on the I/O thread.

    ``users`` counts the candidacies that share it.
    """

    def __init__(self, dispatcher: Dispatcher, group: RenewalGroup, name: bytes, encoded: EncodedCandidate) -> None:
        self._dispatcher = dispatcher
        self._request: RegisterRequest | None = None
        self.group = group
        self.name = name
        self.encoded = encoded
        self.users = 0
        self.ended = False

    @property
    def ttl_ms(self) -> int:
        return self.group.ttl_ms

    def began(self) -> None:
        """Start renewing, now that a ``KeepCandidateRequest`` has registered the candidate."""
        if self._request is None:
            self.group.add(self)

    def lapsed(self) -> None:
        """Register again after the registration expired, for example in a long outage. Its counters restart at 0."""
        if self.group.remove(self):
            logger.warning("candidate.expired name=%s node_id=%s", self.name.decode("ascii"), self.shown)
            self.register()

    def register(self) -> None:
        self._request = RegisterRequest(self)
        self._dispatcher.submit(self._request, self.group.next_due())

    def answered(self, reply: Reply) -> None:
        self._request = None
        if reply[0] != Status.OK:
            logger.warning(
                "candidate.refused name=%s node_id=%s answer=%s", self.name.decode("ascii"), self.shown, reply
            )
        # If the registration was rejected, the next renewal reports it as missing, which triggers another attempt.
        self.group.add(self)

    @property
    def shown(self) -> str:
        return self.encoded.node_id.decode("utf-8", "replace")

    def end(self) -> None:
        self.ended = True
        self.group.remove(self)
        if self._request is not None:
            self._dispatcher.withdraw(self._request)
            self._request = None


class RenewalGroup:
    """The registrations of one candidate that share a TTL. They are renewed together, three times per TTL."""

    def __init__(self, dispatcher: Dispatcher, node_id: bytes, ttl_ms: int) -> None:
        self._dispatcher = dispatcher
        self._registrations: dict[CandidateRegistration, None] = {}
        self._refreshing: set[RefreshRequest] = set()
        self._timer: Timer | None = None
        self._due = 0.0
        self.node_id = node_id
        self.ttl_ms = ttl_ms

    def next_due(self) -> float:
        return self._dispatcher.clock() + self.ttl_ms / 1000 / REFRESHES_PER_TTL

    def add(self, registration: CandidateRegistration) -> None:
        if not self._registrations:
            self._due = self.next_due()
        self._registrations[registration] = None
        if self._timer is None:
            self.arm()

    def remove(self, registration: CandidateRegistration) -> bool:
        """Remove a registration, and return whether it was in the group."""
        found = self._registrations.pop(registration, registration) is None
        if not self._registrations:
            for request in self._refreshing:
                self._dispatcher.withdraw(request)
            self._refreshing.clear()
            self.arm()
        return found

    def arm(self) -> None:
        """Set or reset the renewal timer. This is also called after a clock jump."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._registrations and not self._refreshing:
            self._timer = self._dispatcher.call_later(max(0.0, self._due - self._dispatcher.clock()), self._renew)

    def _renew(self) -> None:
        self._timer = None
        registrations = list(self._registrations)
        for at in range(0, len(registrations), ACQUIRE_ALL_MAX_NAMES):
            request = RefreshRequest(self, registrations[at : at + ACQUIRE_ALL_MAX_NAMES])
            self._refreshing.add(request)
            self._dispatcher.submit(request, self.next_due())

    def refreshed(self, request: RefreshRequest) -> None:
        self._refreshing.discard(request)
        if not self._refreshing:
            self._due = self.next_due()
            self.arm()


class Registrations(LinkListener):
    """All candidate registrations of this client, keyed by name and node id. Used on the I/O thread."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._all: dict[tuple[bytes, bytes], CandidateRegistration] = {}
        self._groups: dict[tuple[bytes, int], RenewalGroup] = {}
        self._leaving: dict[tuple[bytes, bytes], UnregisterRequest] = {}

    def __len__(self) -> int:
        return len(self._all)

    def join(self, name: bytes, encoded: EncodedCandidate, ttl_ms: int) -> CandidateRegistration:
        """Add a reference to a registration that is about to be sent, creating the registration if needed.

        A pending request to unregister the same candidate is withdrawn, because it would remove the new registration.
        """
        key = (name, encoded.node_id)
        leaving = self._leaving.pop(key, None)
        if leaving is not None:
            self._dispatcher.withdraw(leaving)
        group = self._groups.get((encoded.node_id, ttl_ms))
        if group is None:
            group = self._groups[encoded.node_id, ttl_ms] = RenewalGroup(self._dispatcher, encoded.node_id, ttl_ms)
        registration = self._all.get(key)
        if registration is None:
            registration = self._all[key] = CandidateRegistration(self._dispatcher, group, name, encoded)
        elif registration.group is not group and registration.group.remove(registration):
            group.add(registration)
        registration.group = group
        registration.encoded = encoded
        registration.users += 1
        return registration

    def drop(self, registration: CandidateRegistration) -> None:
        """Remove a reference, and unregister the candidate if it was the last one."""
        registration.users -= 1
        if registration.users == 0 and not registration.ended:
            self._end(registration)

    def keeps(self, name: bytes, node_id: bytes) -> bool:
        """Return whether this client keeps the candidate registered. Safe to call from any thread."""
        return (name, node_id) in self._all

    def lapsed(self, name: bytes, node_id: bytes) -> None:
        """Register a candidate again immediately if the cluster has dropped it and this client still needs it."""
        registration = self._all.get((name, node_id))
        if registration is not None:
            registration.lapsed()

    def time_jumped(self) -> None:
        """Reset the timers after this process was paused or its machine was suspended."""
        for group in self._groups.values():
            group.arm()

    def closing(self) -> None:
        self.end_all()

    def stopping(self) -> None:
        self.end_all()

    def end_all(self) -> None:
        """Unregister all candidates, because the client is closing."""
        for registration in list(self._all.values()):
            self._end(registration)

    def _end(self, registration: CandidateRegistration) -> None:
        registration.end()
        key = (registration.name, registration.encoded.node_id)
        del self._all[key]
        if all(other.group is not registration.group for other in self._all.values()):
            del self._groups[registration.encoded.node_id, registration.ttl_ms]
        gone = self._leaving[key] = UnregisterRequest(key, self._leaving)
        self._dispatcher.submit_background(gone, self._dispatcher.clock() + UNREGISTER_S)

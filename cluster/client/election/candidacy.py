"""Registers candidates for elections that a strategy decides. A ``Candidacy`` is a handle to one registration."""

from __future__ import annotations

import functools

from tenure.cluster.client import replies
from tenure.cluster.client.election.candidates import EncodedCandidate
from tenure.cluster.client.election.registrations import CandidateRegistration, Registrations
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation, OperationRequest
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.candidates import Candidacy


def _drop(dispatcher: Dispatcher, registrations: Registrations, registration: CandidateRegistration) -> None:
    # A forked child has only a copy of the candidacy, and must not unregister its parent's candidate.
    if not dispatcher.forked:
        dispatcher.post(registrations.drop, registration)


class KeepCandidateRequest(OperationRequest):
    """Registers a candidate and keeps renewing the registration. The result is a ``Candidacy``."""

    _candidacy: Candidacy | None = None

    def __init__(
        self,
        dispatcher: Dispatcher,
        registrations: Registrations,
        name: bytes,
        encoded: EncodedCandidate,
        ttl_ms: int,
        timeout_s: float,
    ) -> None:
        super().__init__(dispatcher, register(name, encoded, ttl_ms), timeout_s)
        self._registrations = registrations
        self._candidate = (name, encoded, ttl_ms)

    def begin(self) -> None:
        if self._dispatcher.closing:
            self.on_stopped()
            return
        # Create the candidacy before sending the request. However the request ends, garbage collection of the candidacy
        # then removes the registration.
        self._registration = self._registrations.join(*self._candidate)
        end = functools.partial(_drop, self._dispatcher, self._registrations, self._registration)
        self._candidacy = Candidacy(self._registration.name.decode("ascii"), self._registration.shown, end)
        super().begin()

    def on_reply(self, reply: Reply, base: float) -> None:
        candidacy, self._candidacy = self._candidacy, None
        if reply[0] != Status.OK:
            self.finish(None, replies.refusal(reply, self.about))
            return
        if not self._registration.ended:
            self._registration.began()
        self.finish(candidacy)

    def on_deadline(self, unknown: bool) -> float | None:
        # Drop the reference, because a caller that keeps the exception also keeps this request alive through the
        # traceback.
        self._candidacy = None
        return super().on_deadline(unknown)


def register(name: bytes, encoded: EncodedCandidate, ttl_ms: int, *, only_if_absent: bool = False) -> Operation[bool]:
    """Return the operation that registers a candidate.

    Its result is True, or False if ``only_if_absent`` is set and the candidate was already registered.
    """
    code = Op.CANDIDATE_ADD if only_if_absent else Op.CANDIDATE_REGISTER
    frame = (int(code), name, encoded.node_id, ttl_ms, encoded.info)
    return Operation(
        f"register a candidate for {name.decode('ascii')!r}", frame, lambda reply: reply[2:3] != [0], changes=True
    )

"""What the job engine needs to know about a Raft group: the leader's wall clock, and the restores. Both come with its status."""

from __future__ import annotations

import functools
from typing import Final

from tenure.cluster.client.link.dispatcher import Dispatcher, LinkListener
from tenure.cluster.client.operations import MEMBERS, Operation, VerbRequest
from tenure.cluster.client.replies import Reply
from tenure.core.backend import TIMEOUT_S, Loss
from tenure.core.errors import Unavailable
from tenure.core.runtime.call_loop import Call

READING_S: Final = 60.0


class GroupFacts(LinkListener):
    """What the Raft leader last reported.

    Attributes:
        losses: see ``Backend.known_losses``.
    """

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self.losses: tuple[Loss, ...] | None = None
        self._wall_offset: float | None = None
        self._refresh_at = float("-inf")

    def linked(self, cluster_id: bytes) -> None:
        # A restored group has no id until it has formed, so every new connection may lead to one.
        self.losses = None
        self._refresh_at = float("-inf")

    def wall(self) -> float | None:
        """See ``Backend.server_wall``. A reading that is missing or old is renewed in the background."""
        dispatcher, offset = self._dispatcher, self._wall_offset
        now = dispatcher.clock()
        if now >= self._refresh_at and not dispatcher.closing and not dispatcher.forked:
            self._refresh_at = now + READING_S
            dispatcher.start(self.fetch(TIMEOUT_S), None)
        return None if offset is None else now + offset

    def fetch(self, timeout_s: float) -> Call[tuple[Loss, ...]]:
        """Ask the Raft leader. The value is that of ``Backend.losses``."""
        read = functools.partial(self._read, self._dispatcher.clock())
        return _FactsRequest(self._dispatcher, Operation("losses", MEMBERS.frame, read), timeout_s)

    def _read(self, sent: float, reply: Reply) -> tuple[Loss, ...]:
        status, now = dict(reply[1]), self._dispatcher.clock()
        if "wall_ms" in status:
            # The clock was read at some time since ``sent``. A late answer says little, so it corrects the estimate only as far as it must.
            wall = status["wall_ms"] / 1000
            before = self._dispatcher.wall() - now if self._wall_offset is None else self._wall_offset
            self._wall_offset, self._refresh_at = min(max(before, wall - now), wall - sent), now + READING_S
        rows = status.get("restores", ())
        losses = tuple(Loss(since / 1000, until / 1000, int(first)) for since, until, first in rows)
        if not all(loss.until for loss in losses):
            raise Unavailable("the Raft group was restored and has not finished forming", "try again")
        self.losses = losses
        return losses


class _FactsRequest(VerbRequest):
    def on_reply(self, reply: Reply, base: float) -> None:
        try:
            super().on_reply(reply, base)
        except Unavailable as error:
            error.answered = True
            self.finish(None, error)

"""One request on its way to an answer, as the dispatcher sees it."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any

from tenure.cluster.client.replies import Reply
from tenure.core.runtime.env import Timer
from tenure.core.runtime.waiters import Awaited


class RequestState(IntEnum):
    NEW = 0
    READY = 1
    SENT = 2
    RESTING = 3
    DONE = 4
    # Its caller's own thread sends it and waits for the reply.
    ASKED = 5


class Request(Awaited):
    """One request. Subclasses define what is sent and what a reply means. Everything here runs on the I/O thread.

    Attributes:
        changes: it may change something in the cluster.
        anywhere: any node can answer it.
        urgent: it goes before all others, however many are in flight. Renewals are urgent.
        background: nobody waits for it.
        waits: its reply may take long by design.
        unknown: a frame of it got no reply and may have been applied.
        asked_among: the requests that wait on the connection on which its caller's thread has sent it.
        reached: the limit for which the raft leader last refused it, or empty.
    """

    # The defaults live in the class: every operation makes a request, and most requests change few of them.
    changes = True
    anywhere = False
    urgent = False
    background = False
    waits = False
    unknown = False
    bucket = -1
    deadline = 0.0
    rid = 0
    sent_at = 0.0
    sent_bytes = 0
    state = RequestState.NEW
    timer: Timer | None = None
    tries = 0
    reached = ""
    asked_among: dict[int, Any] = {}  # noqa: RUF012  (replaced, never changed)

    def ask(self) -> bool:
        """On the caller's thread: carry the request out there. Returns False if the I/O thread has to begin it."""
        return False

    def settles(self, reply: Reply) -> bool:
        """Whether this reply belongs to the fast path, which ``on_reply`` may handle on any thread."""
        return False

    def taken_over(self) -> None:
        """The I/O thread goes on with a request that its caller's thread has sent."""

    def operation(self, now: float) -> Sequence[Any]:
        """What to send now."""
        raise AssertionError("a request without an operation")

    def on_reply(self, reply: Reply, base: float) -> None:
        """A reply settled the request. Raises ValueError or IndexError if it is malformed; ``on_malformed`` follows."""

    def wants_retry(self) -> bool:
        """The last frame settled nothing. Returns whether to send the request again."""
        return True

    def on_deadline(self, unknown: bool) -> float | None:
        """The deadline has passed. Returns a new deadline, or None to end the request.

        Args:
            unknown: the request may have been applied, or may still be.
        """
        return None

    def on_malformed(self) -> None:
        """The reply does not follow the protocol."""

    def on_stopped(self) -> None:
        """The client has stopped and will not send the request again."""

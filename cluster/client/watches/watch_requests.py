"""Long-poll requests for watches.

The Raft leader holds each request until there is an event. If the connection is lost, the request is sent again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from tenure.cluster.client import replies
from tenure.cluster.client.lease_requests import CancelRequest
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.link.request import Request, RequestState
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.watches.watch_events import position, read_page
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.backend import EventPage
from tenure.core.pause import TimedPause
from tenure.core.values import WatchGap
from tenure.runtime.errors import closing_error

# A watch never times out, but every request needs a deadline. The deadline is extended by this many seconds whenever it
# is reached.
DEADLINE_EXTENSION_S: Final = 3600.0
CANCEL_TIMEOUT_S: Final = 1.0


class WatchRequest(Request):
    """Waits for the next events or record changes.

    The result is ``read(reply)``, or None if the watch was closed.

    Args:
        watch_id: the id with which the request is cancelled. This works only if ``frame`` contains the same id.
    """

    changes = False
    waits = True

    def __init__(
        self, dispatcher: Dispatcher, watch_id: bytes, frame: Sequence[Any], read: Callable[[Reply], Any]
    ) -> None:
        self._dispatcher = dispatcher
        self._id = watch_id
        self._frame = frame
        self._read = read

    def begin(self) -> None:
        dispatcher = self._dispatcher
        if dispatcher.closing:
            self.on_stopped()
            return
        dispatcher.open_calls[self] = None
        dispatcher.submit(self, dispatcher.clock() + DEADLINE_EXTENSION_S)

    def operation(self, now: float) -> Sequence[Any]:
        return self._frame

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] == Status.OK:
            self.finish(self._read(reply))
        else:
            self.finish(None, replies.refusal(reply, "watch"))

    def on_deadline(self, unknown: bool) -> float | None:
        return self._dispatcher.clock() + DEADLINE_EXTENSION_S

    def on_malformed(self) -> None:
        self.finish(None, replies.malformed("watch"))

    def on_stopped(self) -> None:
        self.finish(None, closing_error("watch"))

    def give_up(self) -> None:
        """Cancel the watch, because the caller no longer wants its events."""
        dispatcher = self._dispatcher
        sent = self.state is RequestState.SENT
        dispatcher.withdraw(self)
        if sent and not dispatcher.closing:
            dispatcher.submit_background(CancelRequest(self._id), dispatcher.clock() + CANCEL_TIMEOUT_S)
        self.finish(None)

    def close(self) -> None:
        """Fail the watch, because the client is closing."""
        self._dispatcher.withdraw(self)
        self.on_stopped()

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        self._dispatcher.open_calls.pop(self, None)
        return super().finish(value, error)


def lease_events(dispatcher: Dispatcher, prefix: bytes, after: int, extended: bool) -> WatchRequest:
    """Return a request for the events after sequence number ``after``. Its result is a ``Page``."""
    watch_id = dispatcher.new_id()
    frame = (int(Op.WATCH), watch_id, prefix, after, extended)
    return WatchRequest(dispatcher, watch_id, frame, lambda reply: read_page(reply, after))


class LeaseChange(TimedPause):
    """Implements ``Backend.lease_changed``. The result is the sequence number of the last event that it saw."""

    reads = False
    _watch: WatchRequest | None = None

    def __init__(self, dispatcher: Dispatcher, name: bytes, after: int | None, until: float) -> None:
        super().__init__(dispatcher, until)
        self._dispatcher = dispatcher
        self._name = name
        self._result = after

    def begin(self) -> None:
        super().begin()
        if self.waiter is not None:
            self._start_watch()

    def _start_watch(self) -> None:
        if self._result is None:
            # Anything may have happened before the first call, which is what a gap says.
            watch_id = self._dispatcher.new_id()
            frame = (int(Op.WATCH), watch_id, b"", None, False)
            watch = WatchRequest(self._dispatcher, watch_id, frame, lambda reply: ([WatchGap(0, 0)], position(reply)))
        else:
            watch = lease_events(self._dispatcher, self._name, self._result, False)
        self._watch = watch
        watch.waiter = self
        watch.begin()

    def finish(self, page: EventPage | None, error: BaseException | None = None) -> bool:
        """Handle a page of events from the watch. If the watch failed, only the timer ends the sleep."""
        self._watch = None
        if self.waiter is None or page is None:
            return False
        items, self._result = page
        # The watch matches by prefix, so it also reports events for other names.
        if any(isinstance(each, WatchGap) or each.name == self._name.decode() for each in items):
            self._end()
        else:
            self._start_watch()
        return True

    def give_up(self) -> None:
        super().give_up()
        if self._watch is not None:
            self._watch.give_up()

"""Validates and dispatches the requests that the fast path does not handle."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from tenure.cluster._wire import RequestHandlerFields
from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import CLOSING_NODE_PREFIX, Op, Status
from tenure.cluster.protocol.limits import (
    LEASES_PAGE_MAX,
    PAGES_QUEUED_MAX,
    REQUESTS_QUEUED_MAX,
    SESSIONS_PER_CONNECTION_MAX,
    SESSIONS_SERVED_MAX,
    SET_LOOKUPS_QUEUED_MAX,
    WAITERS_LISTED_MAX,
    WAITERS_SHOWN_MAX,
)
from tenure.cluster.protocol.maps import to_map
from tenure.cluster.protocol.operations import ARGUMENTS, arguments_of
from tenure.cluster.server import replies
from tenure.cluster.server.backups import Backups
from tenure.cluster.server.connections import ClientConnection
from tenure.cluster.server.context import TICK, ServerContext
from tenure.cluster.server.handlers import (
    GROUP_OPS,
    NO_GROUP,
    RecordHandler,
    change_group,
)
from tenure.cluster.server.index_handler import IndexHandler
from tenure.cluster.server.validation import fault, is_uint
from tenure.cluster.server.waiting.wait_handler import WaitHandler
from tenure.cluster.server.watches.watch_handler import WatchHandler
from tenure.core.held_leases import log_revocation
from tenure.core.limits import MAX_LEADERS_MAX

# If the table is still sorting its leases after this long, the client gets an empty page and retries. Sorting millions
# of leases takes longer than the client's timeout.
SORT_WAIT_S: Final = 0.05


def _is_request(value: Any) -> bool:
    """Return whether the value has the form ``[request id, epoch, operation]`` with a positive id."""
    return isinstance(value, list) and len(value) == 3 and is_uint(value[0]) and value[0] > 0 and is_uint(value[1])


def _session_of(operation: list[Any]) -> int:
    """Return the session that an operation would renew, or 0 if there is none."""
    if operation[0] == Op.WAIT:
        return _session_of(operation[2])
    names = ARGUMENTS[operation[0]]
    return int(operation[names.index("session") + 1]) if "session" in names else 0


class RequestHandler(RequestHandlerFields):
    """Handles the frames that the fast path does not.

    Attributes:
        index: serves the ordered index of records.
        revocations: the number of revocations in flight. The server only decodes a batch's events while there are
            revocations or waiters.
    """

    def __init__(
        self,
        context: ServerContext,
        waits: WaitHandler,
        watches: WatchHandler,
        record_watches: WatchHandler,
        backups: Backups,
    ) -> None:
        self._env: Env = context.env
        self._context = context
        self._waits = waits
        self._watches = watches
        self._record_watches = record_watches
        self._backups = backups
        self.index = IndexHandler(context)
        self._records = RecordHandler(context, record_watches, self.index.waiting)
        self.revocations = 0
        self._leases_to_check = 0
        self._openings = 0
        self._pages: deque[tuple[ClientConnection, int, list[Any], float]] = deque()

    def on_frame(self, client: ClientConnection, payload: bytes) -> None:
        try:
            request = unpack(payload)
        except ValueError as error:
            client.connection.close(f"protocol error: {error}")
            return
        if not _is_request(request):
            client.connection.close("protocol error: a request must be [number, epoch, operation]")
            return
        rid, epoch, operation = request
        text = fault(operation)
        # A client may not have recorded when it sent a release, so a grant cannot be counted from there.
        if not text and operation[0] != Op.RELEASE:
            client.heard_rid = rid
        reply = replies.bad_request(text) if text else self._answer(client, rid, epoch, operation)
        if reply is not None:
            self._context.reply(client.number, rid, reply)

    def _answer(self, client: ClientConnection, rid: int, epoch: int, operation: list[Any]) -> bytes | None:  # noqa: C901 (one flat branch per operation)
        """Handle a valid request. Returns the reply, or None if it will be sent later."""
        context = self._context
        code, *arguments = operation
        if code == Op.PING:
            if client.connection.hello.incarnation.startswith(CLOSING_NODE_PREFIX):
                context.notify_draining()
            return replies.OK
        if code == Op.STATUS:
            # The details grow with the group, so they are not sent to the spares, which all ask during an election.
            status = context.status()
            if client.connection.hello.role == "replica":
                context.on_poll(client.connection.hello.node_id)
            else:
                status = context.add_details(status)
            return replies.encode(Status.OK, to_map(status))
        if code == Op.BACKUP:
            return self._backup(client, rid, *arguments)
        if code == Op.LEAVE or code == Op.RECOVER:
            return self._delegate(client, rid, operation)
        serving = context.batcher.queue.epoch
        if not serving:
            return context.not_leader()
        if epoch != serving:
            return replies.encode(Status.STALE_EPOCH, serving)
        if context.owns_session(client.connection.hello.incarnation, _session_of(operation)) is False:
            return replies.bad_request("this session belongs to another client")
        if code in context.handlers or code == Op.OFFER or code == Op.RESIZE:
            return self._delegate(client, rid, operation)
        if code == Op.MEMBERS or code == Op.REPLICAS:
            return replies.encode(Status.OK, to_map(context.status()))
        if code == Op.STATE:
            name, consistent = arguments
            if not consistent:
                return self._state(name)
            context.read_after_log(client.number, rid, lambda: self._queue_page(client, rid, operation))
            return None
        if code == Op.LEASES:
            return self._queue_page(client, rid, operation)
        if code == Op.RECORD_GET:
            return self._records.get(client, rid, *arguments)
        if code == Op.TAKE:
            return context.read(client, rid, lambda: self.index.take(client, *arguments))
        if code == Op.RECORDS or code == Op.INDEXED or code == Op.QUEUES:
            return context.read(client, rid, lambda: self._queue_page(client, rid, operation))
        if code == Op.RECORD_WATCH:
            watch_id, prefix, after = arguments
            return self._record_watches.watch(client.number, rid, watch_id, prefix, after, False)
        if code == Op.RECORD_PUT or code == Op.RECORD_PUT_INDEXED or code == Op.RECORD_DELETE:
            return self._records.write(client, rid, operation)
        if code == Op.WAIT:
            return self._waits.wait(client, rid, operation)
        if code == Op.WATCH:
            return self._watches.watch(client.number, rid, *arguments)
        if code == Op.EVENTS:
            return self._watches.page(*arguments)
        if code == Op.CANCEL:
            self._waits.cancel(client.number, *arguments)
            self._watches.cancel(client.number, *arguments)
            self._record_watches.cancel(client.number, *arguments)
            return replies.OK
        if code == Op.REVOKE or code == Op.REVOKE_TOKEN:
            return self._revoke(client, rid, operation)
        if code in GROUP_OPS:
            hello = client.connection.hello
            number = client.number
            return change_group(
                context.log, hello.role, hello.node_id, operation, lambda reply: context.reply(number, rid, reply)
            )
        return self._propose(client, rid, operation)

    def _delegate(self, client: ClientConnection, rid: int, operation: list[Any]) -> bytes | None:
        number = client.number
        if (handler := self._context.handlers.get(operation[0])) is None:
            return replies.refused(NO_GROUP.text, NO_GROUP.hint, again=False)
        handler(client.connection, operation, lambda reply: self._context.reply(number, rid, reply))
        return None

    def _propose(self, client: ClientConnection, rid: int, operation: list[Any]) -> bytes | None:
        """Handle an operation that must go through the log."""
        context = self._context
        code = operation[0]
        acquisition = code == Op.ACQUIRE or code == Op.ACQUIRE_ALL
        if not context.batcher.queue.takes(acquisition or code == Op.SESSION_OPEN):
            return replies.overloaded("REQUESTS_QUEUED_MAX")
        if code == Op.SESSION_OPEN:
            return self._open_session(client, rid, pack([*operation[:-1], client.connection.hello.incarnation]))
        to_check = 0
        if acquisition:
            given = arguments_of(operation)
            acq_id = given["acq_id"]
            names = given["names"] if "names" in given else [given["name"]]
            if any(map(self._waits.queues.length, names)) and not self._waits.holds(acq_id, names):
                return self._waits.reject(client.number, rid, acq_id, names, pack(operation))
            if code == Op.ACQUIRE_ALL:
                # Limit the queued work, because the table checks every holder of every requested lock before it rejects
                # ACQUIRE_ALL, and one batch could refer to a thousand locks with many holders each.
                to_check = sum(map(context.table.chain_length, names))
                if self._leases_to_check and self._leases_to_check + to_check > SET_LOOKUPS_QUEUED_MAX:
                    return replies.overloaded("SET_LOOKUPS_QUEUED_MAX")
                self._leases_to_check += to_check
        number = client.number

        def answered(reply: bytes) -> None:
            self._leases_to_check -= to_check
            context.reply(number, rid, reply)

        if acquisition:
            self._waits.submit(acq_id, pack(operation), answered)
        else:
            context.batcher.submit(pack(operation), answered)
        if code == Op.RELEASE:
            self._waits.queues.try_grant(arguments_of(operation)["name"], behind_release=True)
        return None

    def _revoke(self, client: ClientConnection, rid: int, operation: list[Any]) -> bytes | None:
        context = self._context
        number = client.number
        code, name, slot_or_token, force = operation
        if not context.batcher.queue.takes(False) or self.revocations >= REQUESTS_QUEUED_MAX:
            return replies.overloaded("REQUESTS_QUEUED_MAX")
        if client.connection.hello.role != "admin":
            return replies.admin_required("revoking a lease")
        self.revocations += 1
        slot, token = (slot_or_token, None) if code == Op.REVOKE else (None, slot_or_token)
        log_revocation(name.decode(errors="replace"), slot, token, bool(force), client.connection.hello.node_id)

        def revoke_by_token() -> bytes:
            slots = [
                row[1] for row in context.table.rows(name, context.cluster_clock.stamp()) if row[2] == slot_or_token
            ]
            # Go through the log even if no lease has the token, because this node may no longer be the leader.
            return pack([int(Op.REVOKE), name, slots[0], force]) if slots else TICK

        def answered(reply: bytes) -> None:
            if self.revocations:
                # Defer the decrement until the server has read this batch's events.
                self._env.call_soon(self._revocation_done)
            context.reply(number, rid, replies.encode(Status.OK, 0) if reply == replies.OK else reply)

        if code == Op.REVOKE:
            context.batcher.submit(pack(operation), answered)
        else:
            context.batcher.submit_next(revoke_by_token, answered)
        return None

    def _revocation_done(self) -> None:
        self.revocations = max(0, self.revocations - 1)

    def _open_session(self, client: ClientConnection, rid: int, operation: bytes) -> bytes | None:
        table = self._context.table
        if len(client.opened) + client.opening >= SESSIONS_PER_CONNECTION_MAX:
            client.opened = table.live_sessions(client.opened)
            if len(client.opened) + client.opening >= SESSIONS_PER_CONNECTION_MAX:
                return replies.overloaded("SESSIONS_PER_CONNECTION_MAX")
        if table.session_count + self._openings >= SESSIONS_SERVED_MAX:
            return replies.overloaded("SESSIONS_SERVED_MAX")

        def answered(reply: bytes) -> None:
            self._openings -= 1
            client.opening -= 1
            status, *fields = unpack(reply)
            if status == Status.OK:
                client.opened.append(fields[0])
            self._context.reply(client.number, rid, reply)

        self._openings += 1
        client.opening += 1
        self._context.batcher.submit(operation, answered)
        return None

    def _backup(self, client: ClientConnection, rid: int, backup_id: bytes, offset: int) -> bytes | None:
        """Serve a backup request. Followers can do this too."""
        if client.connection.hello.role != "admin":
            return replies.admin_required("creating a backup")
        number = client.number
        self._backups.get(backup_id, offset, lambda reply: self._context.reply(number, rid, reply))
        return None

    # Expensive reads, which advance by one step per event loop iteration.

    def _queue_page(self, client: ClientConnection, rid: int, operation: list[Any]) -> bytes | None:
        """Queue a read for a page of a listing, or for the state of a name with all its holders."""
        if len(self._pages) >= PAGES_QUEUED_MAX:
            return replies.overloaded("PAGES_QUEUED_MAX")
        self._pages.append((client, rid, operation, self._env.clock() + SORT_WAIT_S))
        if len(self._pages) == 1:
            self._env.call_soon(self._next_page)
        return None

    def _next_page(self) -> None:
        while self._pages:
            client, rid, operation, until = self._pages.popleft()
            if client.connection.reason is None:
                page = self._page(client, operation, until)
                if page is None:
                    self._pages.append((client, rid, operation, until))
                else:
                    client.connection.write(replies.framed(rid, page))
                if self._pages:
                    self._env.call_soon(self._next_page)
                return

    def _page(self, client: ClientConnection, operation: list[Any], until: float) -> bytes | None:
        """Return the reply, or None if the scan has not found a lease yet.

        In the latter case, the cursor in ``operation`` is updated, so that the next call resumes the scan.
        """
        if not self._context.batcher.serving:
            return self._context.not_leader()
        if operation[0] == Op.STATE:
            return self._state(operation[1])
        if operation[0] == Op.RECORDS:
            return self._records.page(client, *operation[1:])
        if operation[0] == Op.INDEXED:
            return self.index.page(client, *operation[1:])
        if operation[0] == Op.QUEUES:
            return self.index.queues(client, *operation[1:])
        _, prefix, after_name, after_slot, limit = operation
        now_ms = self._context.cluster_clock.stamp()
        after_slot = min(after_slot, MAX_LEADERS_MAX)
        limit = min(max(limit, 1), LEASES_PAGE_MAX)
        rows, following = self._context.table.scan(prefix, after_name, after_slot, limit, now_ms)
        still_sorting = following == (after_name, after_slot)
        if following is not None and not rows and not (still_sorting and self._env.clock() >= until):
            operation[2:4] = following
            return None
        queues = self._waits.queues
        waited = {row[0] for row in rows if queues.length(row[0])}
        waiting = [[name, queues.length(name), queues.node_ids(name, WAITERS_LISTED_MAX)] for name in waited]
        return replies.encode(Status.OK, now_ms, rows, following is not None, waiting)

    def _state(self, name: bytes) -> bytes:
        now_ms = self._context.cluster_clock.stamp()
        queues = self._waits.queues
        waiting = queues.node_ids(name, WAITERS_SHOWN_MAX)
        return replies.encode(Status.OK, now_ms, self._context.table.rows(name, now_ms), queues.length(name), waiting)

"""Lists and watches the records under a key prefix."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from tenure.cluster.client import replies
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.watches.watch_requests import WatchRequest
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import LEASES_PAGE_MAX
from tenure.core.backend import RecordItem
from tenure.core.limits import FIRST_PAGE
from tenure.core.values import Record

_DELETION_ROW_LENGTH: Final = 2


def record_item(key: bytes, version: int, token: int, value: bytes) -> tuple[str, Record]:
    if type(value) is not bytes or type(version) is not int or type(token) is not int:
        raise ValueError("malformed record")
    return str(key, "ascii"), Record(value, version, token or None)


class RecordPage:
    """One page of a record listing, parsed from a reply. Raises ValueError if the reply is malformed."""

    def __init__(self, reply: Reply) -> None:
        _, _, rows, self.next_cursor, self.epoch = reply
        self.known = replies.number(reply, 1)
        self.items = [record_item(key, version, token, value) for key, _, version, token, value in rows]


class RecordListing:
    """Lists records in key order, page by page. The listing restarts when the Raft leader changes.

    Attributes:
        known: the listing reflects every write up to this version.
        keys: the keys listed since the last restart.
    """

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._after: bytes | None = b""
        self._epoch = 0
        self.known = 0
        self.keys: set[str] = set()
        self._last_returned_key = ""

    @property
    def done(self) -> bool:
        return self._after is None

    def next_page(self) -> Operation[RecordPage]:
        limit = LEASES_PAGE_MAX if self._after else FIRST_PAGE
        return Operation("records", (int(Op.RECORDS), self._prefix, self._after, limit), RecordPage)

    def take(self, page: RecordPage) -> list[tuple[str, Record]]:
        if self._epoch != page.epoch:
            if self._after:
                self._after = b""
                self._epoch = 0
                return []
            self._epoch = page.epoch
            self.known = page.known
            self.keys.clear()
        self._after = page.next_cursor
        self.keys.update(key for key, _ in page.items)
        return page.items

    def take_new(self, page: RecordPage) -> list[tuple[str, Record]]:
        """Like ``take``, but skip the keys that were already returned before the listing restarted."""
        if found := [item for item in self.take(page) if item[0] > self._last_returned_key]:
            self._last_returned_key = found[-1][0]
        return found


class RecordFeed:
    """Lists the records under a prefix, and then follows their changes.

    If the nodes no longer have all the changes since the last poll, the feed lists the records again. It remembers the
    version that it last returned for each key, so it never returns a change twice, and it detects deletions that it
    missed.
    """

    def __init__(self, dispatcher: Dispatcher, prefix: bytes) -> None:
        self._dispatcher = dispatcher
        self._prefix = prefix
        self._listing: RecordListing | None = RecordListing(prefix)
        self._seen = 0
        self._page: deque[RecordItem] = deque()
        self._versions: dict[str, int] = {}

    def next_call(self) -> WatchRequest:
        watch_id = self._dispatcher.new_id()
        if self._listing is not None:
            operation = self._listing.next_page()
            return WatchRequest(self._dispatcher, watch_id, operation.frame, operation.read)
        return WatchRequest(
            self._dispatcher, watch_id, (int(Op.RECORD_WATCH), watch_id, self._prefix, self._seen), _changes
        )

    def take(self) -> RecordItem | None:
        while self._page:
            item = key, record = self._page.popleft()
            if record is None:
                if self._versions.pop(key, None) is not None:
                    return item
            elif record.version > self._versions.get(key, 0):
                self._versions[key] = record.version
                return item
        return None

    def store(self, page: Any) -> None:
        try:
            self._store(page)
        except BaseException:
            # An interrupt such as Ctrl-C may have left the page half stored. Listing again recovers the missing
            # changes.
            self._listing = RecordListing(self._prefix)
            raise

    def _store(self, page: Any) -> None:
        listing = self._listing
        if listing is not None:
            self._page.extend(listing.take(page))
            if listing.done:
                self._page.extend((key, None) for key in self._versions.keys() - listing.keys)
                self._seen = listing.known
                self._listing = None
            return
        first, last, items = page
        if first > self._seen + 1:
            self._listing = RecordListing(self._prefix)
        else:
            self._page.extend(items)
            self._seen = max(self._seen, last)


def _changes(reply: Reply) -> tuple[int, int, list[RecordItem]]:
    """Parse a RECORD_WATCH reply into the first version, the last version and the changes between them."""
    items: list[RecordItem] = [
        (row[1].decode("ascii"), None)
        if len(row) == _DELETION_ROW_LENGTH
        else record_item(row[1], row[0], row[2], row[3])
        for row in reply[3]
    ]
    return replies.number(reply, 1), replies.number(reply, 2), items

"""Encodes the requests for the batch procedure, and decodes its reply.

Records are separated by the ASCII character RS and their fields by US, neither of which can occur in a key or in JSON.

- A read is ``key``, and a deletion is ``key, version``.
- A write is ``key, version, new version, token, fences, wake, value``. Its version is empty if the key must not exist.
  If the document has a position, ``queue, time, level, wakes`` follow.
- The reply starts with ``epoch, time, synchronous_commit``, followed by ``swapped``, ``locked``, ``found`` or
  ``blocked`` for each request. The last two are followed by ``version, value`` if the key exists.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tenure.runtime.errors import Unavailable
from tenure.stores.store import Answer, Read, Seen, Swap

RECORD: Final = b"\x1e"
FIELD: Final = b"\x1f"


class RequestBatch:
    """The requests of one procedure call. They are sent in key order, so that two batches cannot deadlock.

    Attributes:
        encoded: the argument for the procedure.
        durable: the conditional writes that must survive a crash.
    """

    def __init__(self, requests: Sequence[Read | Swap]) -> None:
        self._requests = requests
        self._order = sorted(range(len(requests)), key=lambda index: requests[index].key)
        self.encoded = RECORD.join([_encode(requests[index]) for index in self._order])
        self.durable = [each for each in requests if isinstance(each, Swap) and each.new and each.new.durable]

    def decode(self, reply: bytes) -> tuple[list[Answer], str]:
        """Return the results in request order, and the session's ``synchronous_commit`` setting."""
        header, *records = reply.split(RECORD)
        epoch, now, synchronous_commit = header.decode().split(FIELD.decode())
        by_index = dict(zip(self._order, records, strict=True))
        answers = [_decode(each, by_index[index], float(now), epoch) for index, each in enumerate(self._requests)]
        return answers, synchronous_commit


def _encode(request: Read | Swap) -> bytes:
    if isinstance(request, Read):
        return request.key.encode()
    key, version, new = request
    if new is None:
        return f"{key}\x1f{version}".encode()
    fences = ",".join(map(str, new.fences))
    head = f"{key}\x1f{version or ''}\x1f{new.id}\x1f{new.token}\x1f{fences}\x1f{new.wake}"
    return FIELD.join([head.encode(), new.value, *(str(each).encode() for each in new.position or ())])


def _decode(request: Read | Swap, record: bytes, now: float, epoch: str) -> Answer:
    outcome, *document = record.split(FIELD)
    if outcome == b"locked":
        error = Unavailable(f"another transaction has locked the row of {request.key} in tenure_documents")
        error.answered = True
        return error
    value, version = (document[1], document[0].decode()) if document else (None, None)
    if isinstance(request, Read):
        return Seen(value, version, now, epoch)
    if outcome == b"swapped" and request.new is not None:
        value = request.new.value
        version = request.new.id
    return outcome == b"swapped", Seen(value, version, now, epoch, outcome == b"blocked")

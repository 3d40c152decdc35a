"""Encodes the requests for the take procedure, and decodes its reply. The separators are those of ``batch.py``.

- A request is ``name, level, limit, wait, queues, latest due times``. The last two are lists with commas.
- The reply starts with the epoch. Then comes a list with commas that says for each request how far its next document is
  from being due, if there is one. Then comes a record for each request, with ``key, version, value`` of each document.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from tenure.core.index import Want
from tenure.stores.index import TICKS_PER_S
from tenure.stores.providers.postgresql.batch import FIELD, RECORD
from tenure.stores.store import Reserved, Seen

# A due document that was left behind may be locked by a slow transaction, so the caller must not retry without a pause.
LOCKED_RETRY_S: Final = 0.01


def encode(wants: Sequence[Want]) -> bytes:
    return RECORD.join(map(_encode, wants))


def _encode(want: Want) -> bytes:
    queues = dict(want.queues)
    fields = (want.name, want.level, want.limit, want.wait, ",".join(queues), ",".join(map(str, queues.values())))
    return FIELD.join(str(each).encode() for each in fields)


def decode(wants: Sequence[Want], reply: bytes) -> list[Reserved]:
    epoch, gaps, *records = reply.split(RECORD)
    answers = []
    for want, gap, record in zip(wants, gaps.split(b","), records, strict=False):
        fields = record.split(FIELD) if record else []
        documents = {
            key.decode(): Seen(value, version.decode(), None, epoch.decode())
            for key, version, value in zip(fields[::3], fields[1::3], fields[2::3], strict=True)
        }
        next_in_s = max(0, int(gap)) / TICKS_PER_S if gap else math.inf
        answers.append(Reserved(documents, next_in_s or (LOCKED_RETRY_S if len(documents) < want.limit else 0.0)))
    return answers

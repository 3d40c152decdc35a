"""Samples of what tenure keeps in a store or in the application's database, with every field set.

``python -m tests.formats`` adds new samples to ``stores.json``. Stored samples are never removed.
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from pathlib import Path
from typing import Any

from tenure.core.backend import Loss
from tenure.core.index import Position, Want
from tenure.core.postgresql import CREATE_STEPS
from tenure.observe import history
from tenure.stores.providers import _redis_script, redis, sqlite
from tenure.stores.providers.postgresql import outbox, schema, take
from tenure.stores.providers.postgresql.batch import RequestBatch
from tenure.stores.rules import bodies as b
from tenure.stores.rules.calls import call_stamp
from tenure.stores.rules.holders import Stamp, StoredHolder
from tenure.stores.store import Document, Read, Swap

STORED = Path(__file__).with_name("stores.json")
WRITE_ID = "0a1b"

STAMP = Stamp("s1", 10.0, 110.5, 111.5, "0b0071d0", 60.5)
LOSS = Loss(1.5, 2.5, 3, copy=True, only_leases=True)
EVENT = b.StoredEvent(9, "granted", 100.5, 1, 7, "completed", "1.4 beta", "host é:1")
HOLDER = StoredHolder("a1", 7, 1, "host:1", 2, 10.0, 100.5, STAMP, '{"a":1}', 3.25, ("key",), True, True, True)
BODIES: list[b.Body] = [
    b.Body(100.5, 101.5, 2),
    b.NameBody(
        token=7,
        epoch="e1",
        holders=(HOLDER,),
        unsettled=(b.Unsettled("key", 6),),
        former=(b.FormerHolder(6, 0, 2, STAMP),),
        waiters=(b.StoredWaiter("a2", "host:2"),),
        turn=STAMP,
        watched=True,
        revocations={"v1": [4]},
        events=(EVENT.line(),),
        newest_event=9,
        dropped_event=8,
    ),
    b.RecordBody(
        value="dmFsdWU=",
        version=8,
        name="billing",
        token=7,
        recent={"w1": 8},
        keep=True,
        position=b.StoredPosition("q/", 5, 2),
    ),
    b.RootBody(
        epoch="e1",
        grace=8.0,
        period=STAMP,
        cause="failover",
        began=2.5,
        suspect_since=1.5,
        database="d1",
        timeline="2",
        created=0.5,
        durability="replicated",
        incidents=(b.PossibleLoss("e1", "e0", LOSS, "unproven", "0/16"),),
        losses=(LOSS,),
    ),
    b.PriorityBody(until=102.5, pause=0.25),
]


def rate_limit() -> b.NameBody:
    """Return the document of a rate limit with five calls, of which three are stored as a summary."""
    body = b.NameBody(token=5)
    for slot, (store, wall) in enumerate([(110.5, 111.5), (110.75, 111.749), (110.7, 113.0), (111, 112), (112, 113)]):
        stamp = call_stamp(Stamp("s1", 10.0, store, wall, "0b0071d0", store - 50), body.holders)
        body.holders += (StoredHolder(f"a{slot}", slot + 1, slot, "host:1", 8, 10.0, 100.5, stamp, ended=True),)
    return body


def with_new_fields(document: bytes) -> bytes:
    """Return the document as a later release might write it, with the field ``later`` in each of its objects."""

    def extend(value: Any) -> Any:
        if isinstance(value, dict):
            mappings = ("recent", "revocations")
            return {name: each if name in mappings else extend(each) for name, each in value.items()} | {"later": [1]}
        return list(map(extend, value)) if isinstance(value, list) else value

    body = json.dumps(extend(json.loads(document)["body"]))
    return f'{{"format":{b.FORMAT},"id":"later","sum":"{zlib.crc32(body.encode()):08x}","body":{body}}}'.encode()


def tables(sql: str) -> dict[str, str]:
    """Return the definition of each table in these statements, without comments."""
    text = " ".join(re.sub(r"--.*", "", sql).split())
    definition = r"CREATE (?:\w+ )?TABLE (?:IF NOT EXISTS )?(?:tenure\.)?(\w+)[^;]*"
    return {found[1]: found[0] for found in re.finditer(definition, text)}


def digest_of_code(text: str) -> str:
    """Return a digest of SQL or Lua, without its comments and layout."""
    return hashlib.sha256(" ".join(re.sub(r"--.*", "", text).split()).encode()).hexdigest()[:16]


def statements() -> dict[str, str]:
    """Return what decides the layout of the data in each store. It may change, if other releases can still read it."""
    document = Document("w2", b"value", token=7, wake="a2", fences=(5, 6), position=Position("q/", 5, 2, "list"))
    requests: list[Read | Swap] = [Read("n/a"), Swap("r/b", "w1", document), Swap("r/c", "w1", None)]
    return {
        "requests to PostgreSQL": RequestBatch(requests).encoded.decode(),
        "request for runs from PostgreSQL": take.encode([Want("list", (("q/", 5),), 2, 10, wait=True)]).decode(),
        "insertion into the outbox": digest_of_code(outbox._INSERT),
        "requests to Redis": "\n".join(redis._encoded(each).decode() for each in requests),
        "script for Redis": digest_of_code(_redis_script.SCRIPT.decode()),
        "table in SQLite": tables(sqlite.TABLE)["tenure_documents"],
    }


def samples() -> dict[str, str]:
    return {
        **{type(body).__name__: b.encode(body, WRITE_ID).decode() for body in BODIES},
        "rate limit": b.encode(rate_limit(), WRITE_ID).decode(),
        **tables(schema.SETUP),
        **tables(CREATE_STEPS.format(table="tenure_steps")),
        **tables(history._SCHEMA),
        **statements(),
    }


def stored() -> dict[str, list[str]]:
    """Return every stored sample by its kind, oldest first."""
    found: dict[str, list[str]] = json.loads(STORED.read_text())
    return found

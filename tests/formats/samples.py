"""Generate named samples of everything that a Raft group sends or stores, from fixed input."""

from __future__ import annotations

import asyncio
import hashlib
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tenure.cluster._table import LeaseTable
from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.local import LocalNode
from tenure.cluster.net.handshake import AcceptorHandshake, DialerHandshake
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.protocol import codes, limits
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.operations import ARGUMENTS, FIELDS
from tenure.cluster.protocol.status import Report
from tenure.cluster.raft import formats, messages
from tenure.cluster.recovery import backup
from tenure.cluster.storage import journal_format, open_storage
from tenure.core import arguments
from tenure.core import limits as argument_limits
from tenure.core.arguments import metadata
from tenure.core.values import Outcome
from tenure.electors.candidates.roster import ENTRIES, CandidateEntry
from tenure.recipes.migration import record_key, record_value
from tests.cluster.net.support import shake
from tests.cluster.server.support import Client, turns
from tests.simulation.raft.lab import World

Samples = Iterator[tuple[str, Any]]

HERE = Path(__file__).parent
ID, OTHER_ID = b"0123456789abcdef", b"fedcba9876543210"
NOW_S = 1_800_000_000
FIRST_TOKEN = NOW_S << 21
TERMS = [60_000, 1, 0, 0, b"host:1", b'{"a":1}']
REQUESTS: list[list[Any]] = [
    [Op.PING],
    [Op.ACQUIRE, ID, b"job", *TERMS],
    [Op.WAIT, 0, [int(Op.ACQUIRE), OTHER_ID, b"job", *TERMS]],
    [Op.WAIT, 1_000, [int(Op.ACQUIRE), OTHER_ID, b"other", *TERMS]],
    [Op.SESSION_OPEN, 60_000, b""],
    [Op.RECORD_PUT, ID, b"key", b"value", b"job", FIRST_TOKEN, None, None],
    [Op.STATE, b"job", True],
    [Op.LEASES, b"", b"", 0, 10],
    [Op.RECORD_GET, b"key"],
    [Op.RECORD_GET, b"missing"],
    [Op.RECORDS, b"", b"", 10],
    [Op.RECORD_WATCH, ID, b"", FIRST_TOKEN],
    [Op.WATCH, ID, b"", 0, True],
    [Op.EVENTS, b"", 0, True],
    [Op.CANCEL, ID],
    [Op.RECORD_PUT_INDEXED, OTHER_ID, b"job/run", b"value", b"ready/", 5, 1, b"list", b"", 0, None, None],
    [Op.TAKE, [[b"list", [[b"ready/", 2]], 1, 1, True], [b"", [[b"ready/", 5]], 1, 1, False]]],
    [Op.INDEXED, b"", b"", 0, b"", 10],
    [Op.QUEUES, b"", b""],
]


class FixedEnv(RealEnv):
    """An environment with frozen clocks and constant random bytes."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        vars(self).update(clock=lambda: 1.0, wall=lambda: float(NOW_S), entropy=lambda size: b"r" * size)


def stored_path(level: int) -> Path:
    return HERE / f"level-{level}.json"


def stored(level: int) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(stored_path(level).read_text())
    return found


def definitions() -> Samples:
    for enum in (codes.Op, codes.Status, codes.LimitCode, Outcome, codes.Event, codes.Push, codes.RowFlag):
        # The stored samples never change, and they list ``LimitCode`` as "Limit".
        label = enum.__name__.removesuffix("Code")
        yield from ((f"{label} {member.name}", member.value) for member in enum)
    for code, names in ARGUMENTS.items():
        yield f"arguments of {code.name}", [list(FIELDS[name]) for name in names]
    # These limits affect the table's replies, but none of the scripts reaches them.
    for name in (
        *codes.LimitCode.__members__,
        "SWEEP_MAX_PER_BATCH",
        "RECORD_WRITES_KEPT",
        "POSITION_BYTES",
        "STAMP_MAX_MS",
    ):
        yield name, (vars(argument_limits) | vars(limits))[name]


def table(scripts: list[list[str]]) -> Samples:
    """For each script of batches, yield a checksum of all replies, events and states, and the final snapshot."""
    for number, script in enumerate(scripts):
        machine, seen = LeaseTable(), hashlib.sha256()
        for batch in script:
            seen.update(pack([*machine.apply(bytes.fromhex(batch)), machine.snapshot()]))
        yield f"answers of the table to script {number}", seen.hexdigest()
        yield f"snapshot of the table after script {number}", machine.snapshot()


def handshake(level: int) -> Samples:
    dialer = DialerHandshake(Hello("client", "host:1", ID, level=level), [b"secret"], b"d" * 32)
    node, welcome = Hello("peer", "node:1", OTHER_ID, ID, {"a": 1}, level), Welcome("node:1", ID, 7, "node:2")
    acceptor = AcceptorHandshake(
        node, Secrets([("client", b"secret")]), b"a" * 32, lambda hello: None, lambda hello: welcome
    )
    yield from zip(("hello", "challenge", "proof", "welcome"), shake(dialer, acceptor), strict=True)
    yield from (
        (f"type of {key} in a peer's hello", type(value).__name__)
        for key, value in World()["A"].raft.hello_info().items()
    )


def raft() -> Samples:
    yield "append", messages.append_frame(1, 2.5, 3, 4, 5, [(6, b"command")])
    yield "ack", messages.ack_frame(1, 2.5, 3, True, False)
    fields: dict[str, list[Any]] = {
        "PIECE": [1, 2.5, 3, 4, 5, 6, 7, 8, b"data"], "PIECE_ACK": [1, 2.5, 3, 4, 5, True],
        "REQUEST_VOTE": [1, 2, 3, True], "VOTE": [1], "TIMEOUT_NOW": [1], "PRE_VOTE": [1, 2, 3, 4],
        "PRE_GRANT": [1, 2], "ADMIT": [1, 2],
    }  # fmt: skip
    for kind, values in fields.items():
        yield kind, messages.encode(*messages.decode(pack([getattr(messages, kind), *values])))
    yield "list of members", formats.encode_member_list(["b:1", "a:1"], ID)
    yield "snapshot of the log", formats.encode_snapshot(1, 2, ["a:1"], b"state")[:]
    yield "list of voters", formats.encode_member_list(["b:1", "a:1"], ID, 3)
    yield "snapshot of a managed group's log", formats.encode_snapshot(1, 2, ["a:1"], b"state", 3)[:]
    yield from ((f"fields of {kind.__name__}", list(kind._fields)) for kind in (Report, Offer, GroupView))
    yield "backup", backup.encode(backup.Backup(ID, 1, "a:1", 2, 3, ("a:1",), b"state"))
    header = journal_format.Header(1, 2, 3, 4, 5, b"mark", 6)
    for kind in ("ENTRY", "CUT", "HEAD", "RESET", "SEAL"):
        yield (
            f"journal record {kind}",
            journal_format.encode_record(header, 7, getattr(journal_format, kind), 8, 9, 10, b"data"),
        )
    yield "entries of a reset", journal_format.encode_entries([(b"command", 1, 2)])


def own_records() -> Samples:
    yield "keys", [record_key("job")]
    yield "completion of once", record_value("host:1")
    yield "metadata", arguments.metadata({"a": [1, "é"]})
    yield "candidate", metadata(ENTRIES.dump(CandidateEntry(30.0, 2.0, 3, {"a": 1}, 1.5, 4, 5, 2.5, 3.5, 6, 7, (8,))))


async def replies(env: FixedEnv) -> dict[str, Any]:
    node = LocalNode(env)
    try:
        await turns()
        client = await Client(node, ID).open()
        found: dict[str, Any] = {}
        for number, (code, *values) in enumerate(REQUESTS):
            found[f"reply {number} to {code.name}"] = pack(await client.answer(client.ask([int(code), *values])))
        return found
    finally:
        node.close()


async def data_directory(env: FixedEnv) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as directory:
        storage = open_storage(env, directory, "process", segment_bytes=4096)
        storage.meta.save(
            term=2, voted_for="a:1", cluster_id=ID, formed={"a:1": ID}, joined=True, no_vote_through=1, member_since=1
        )
        storage.meta.save(address="a:1", voters=3, predecessors=(ID,), data_state="left")
        storage.meta.save(candidacy=ID, successor=ID, inherited=[(ID, 1, 2)], set_aside=(ID, 3, 4))
        storage.journal.add(b"command", 1, 2)
        saved = asyncio.get_running_loop().create_future()
        storage.snapshots.save(1, 2, b"state", saved.set_result)
        assert await saved is None
        storage.close()
        return _files(directory)


def _files(directory: str) -> dict[str, Any]:
    return {f"file {path.name}": path.read_bytes().rstrip(b"\0") for path in sorted(Path(directory).iterdir())}


async def _of_a_node() -> dict[str, Any]:
    env = FixedEnv(asyncio.get_running_loop())
    try:
        return await replies(env) | await data_directory(env)
    finally:
        env.close()


def make(level: int, scripts: list[list[str]]) -> dict[str, Any]:
    """Return all samples as this release writes them in a Raft group at this format level."""
    found = dict([*definitions(), *table(scripts), *handshake(level), *raft(), *own_records()]) | asyncio.run(
        _of_a_node()
    )
    return {name: value.hex() if isinstance(value, bytes) else value for name, value in found.items()}

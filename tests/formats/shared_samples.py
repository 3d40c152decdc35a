"""Samples of the names, hashes and small records on which two releases must agree, whatever their format level."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import queue
import re
import tempfile
import zlib
from collections import defaultdict
from datetime import date, datetime, timezone
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, cast
from unittest.mock import patch
from uuid import UUID
from zoneinfo import ZoneInfo

import tenure
from tenure import Limit, MigrationGate
from tenure.cli.group.own_address import ADDRESS_FILE
from tenure.cluster._table import LeaseTable
from tenure.cluster.config import NodeConfig
from tenure.cluster.group import forming
from tenure.cluster.net import handshake, mesh
from tenure.cluster.net.secrets import SECRETS_PER_ROLE_MAX, Secrets
from tenure.cluster.platform import ancestors, files, machine
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.protocol import codes, limits
from tenure.cluster.raft import members
from tenure.cluster.recovery import backup, restores
from tenure.cluster.replica import node_process, replica_files
from tenure.cluster.replica.processes import Observations
from tenure.cluster.storage.storage import SET_ASIDE
from tenure.core import limits as core_limits
from tenure.core.backend import OUTBOX_LIST, Loss
from tenure.core.values import WORKER_VERSION, Record
from tenure.electors.candidates.replicas import replica_of
from tenure.electors.candidates.roster import roster_name
from tenure.electors.leadership.backoff import Backoff
from tenure.electors.leadership.failures import FailureRecord, TermMarker, update_failures
from tenure.electors.options import ElectionOptions
from tenure.electors.reports import records as reports
from tenure.electors.reports import unfinished_keys
from tenure.fencing import fenced_sql, gate
from tenure.integrations import _startup
from tenure.jobs.model import placeholder, values
from tenure.jobs.model.codec import encode
from tenure.jobs.model.records import Resolution, Step, StoredRun, Work
from tenure.jobs.model.times import Plan, run_id
from tenure.jobs.storage import keys, queues
from tenure.jobs.transactions import deferred
from tenure.recipes.supervision import placement
from tenure.recipes.supervision.process_list import ProcessList
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tenure.runtime.steps import without_loop
from tenure.stores import lookup, store
from tenure.stores.providers import redis
from tenure.stores.providers.postgresql import schema
from tenure.stores.rules import contention, documents, names, sweep
from tenure.strategic import CandidateInfo, Candidates, RandomStrategy, WeightedRandomStrategy
from tests.cluster.net.support import shake
from tests.formats import fields
from tests.formats.job_samples import RUN
from tests.formats.samples import ID, NOW_S, OTHER_ID, Samples
from tests.formats.store_samples import digest_of_code

STORED: Final = Path(__file__).with_name("shared.json")

HEADER: Final = reports.Header(reports.FORMAT, 100.5, granting=90.5)
ENTRY: Final = reports.ElectionEntry(
    "consumer",
    "leader",
    node_id="host é:1",
    at=100.5,
    active=1,
    terms=(reports.ReportedTerm(token=7, slot=0, joined=90.5, began=91.5),),
    failures=reports.Failures(node_id="host:1", message="ValueError: why", total=2, first=95.5, times=(95.5, 99.5)),
)
STEP_DOWN: Final = reports.StepDown("consumer", 7, 600.0, "r1", 100.5)
ARGUMENTS: Final = [
    UUID(int=1),
    Decimal("9.90"),
    date(2027, 1, 1),
    datetime(2027, 1, 1, tzinfo=timezone.utc),
    datetime(2027, 1, 1, tzinfo=ZoneInfo("Asia/Seoul")),
    {"$tenure": "é"},
]
ENUMS: Final = [HTTPStatus.OK, re.IGNORECASE | re.MULTILINE, {HTTPStatus.GONE: 1, "other": 2}]
TUPLES: Final = [(), {"b": (1, [(UUID(int=1),)]), "a": [[], ("$0", HTTPStatus.OK)]}]
SECRETS_FILE: Final = "# Note\npeer: 0123456789abcdef-new\npeer:0123456789abcdef-old \nClient: 0123456789abcdef-é\n"


class FixedChannel:
    """Stands in for a TLS session. ``test_handshake.py`` checks what the real ones return as their binding."""

    verifies = False

    def binding(self) -> bytes:
        return b"binding"


def connections() -> Samples:
    # Both sides have several secrets, as while one is being replaced.
    dialer = handshake.DialerHandshake(Hello("replica", "a:1", ID, level=1), [b"other", b"old"], b"d" * 32)
    secrets = Secrets([("peer", b"new"), ("peer", b"old")])
    node, welcome = Hello("peer", "b:1", OTHER_ID, ID, level=1), Welcome("b:1", ID, 7, "c:1")
    acceptor = handshake.AcceptorHandshake(node, secrets, b"a" * 32, lambda hello: None, lambda hello: welcome)
    dialer.channel = acceptor.channel = cast(Any, FixedChannel())
    for name, message in zip(("hello", "challenge", "proof", "welcome"), shake(dialer, acceptor), strict=True):
        yield f"{name} over TLS", message
    yield "refusal", handshake.Refused("secret", "why").error_message
    yield from ((f"refusal {code}", kind.__name__) for code, (kind, _) in handshake._CODES.items())
    yield from ((f"secret of the role {role}", of_role) for role, of_role in handshake.SECRET_ROLES.items())
    yield "fingerprints of secrets", handshake.fingerprints(secrets, ID.hex())["peer"]
    yield "secrets in a file", sorted(Secrets.of(SECRETS_FILE).pairs())
    yield "one secret", Secrets.of(" 0123456789abcdef\n").of_role("peer")
    yield "sizes in a handshake", [handshake.NONCE_BYTES, handshake.PROOF_BYTES, handshake.ID_BYTES]
    yield "limits of a handshake", [limits.HANDSHAKE_MAX_BYTES, SECRETS_PER_ROLE_MAX]
    yield "ping", mesh.PING


def group() -> Samples:
    yield "digest of a poll", [forming._digest(["b:1", "a:1"]), forming._digest([("a:1", ID, 1.5)])]
    yield "states of a member", [members.JOINING, members.LEAVING, members.GUEST]
    yield "prefix of a closing node", codes.CLOSING_NODE_PREFIX
    yield "record of restores", restores._put((Loss(1.5, 2.5, 3),), 4, ID).replace(b" ", b"")
    # Each node restores the backup by itself, and all must arrive at the same group.
    saved = backup.Backup(ID, NOW_S * 1000, "a:1", 2, 3, ("a:1",), LeaseTable().snapshot())
    restored = backup.new_group_state(saved, ["b:1", "a:1"], 10_000)
    yield "group restored from a backup", dataclasses.astuple(restored)


def replica() -> Samples:
    """The processes of one replica have different releases while gunicorn replaces itself."""
    yield "lock files", [replica_files.REPLICA, replica_files.SUCCESSORS, replica_files.PROBE, replica_files.NODE]
    yield "other files", [ADDRESS_FILE, SET_ASIDE, files.BEFORE_RECOVERY_SUFFIX, files.RECOVERED_SUFFIX]
    yield "mark of descendants", [ancestors.VARIABLE, ancestors._replica("/no/such/directory")]
    listen = Address.parse("127.0.0.1:7101")
    yield "default data directory", NodeConfig(listen, single=True).directory
    with patch.object(machine, "network_namespace", lambda: "net"), tempfile.TemporaryDirectory() as directory:
        ephemeral = replica_files.shared_directory(NodeConfig(listen, single=True, ephemeral=True))
        yield "directory of an ephemeral replica", Path(ephemeral).name.replace(f"-{os.getuid()}-", "-UID-")
        config = NodeConfig(listen, single=True, data_dir=directory)
        with contextlib.closing(replica_files.ReplicaFiles(config, 1.5, replica_files.ProcessRole.WORKER)) as shared:
            shared.publish(address="a:1", cluster_id=ID, predecessors=(OTHER_ID,), problem=UsageError("what", "how"))
            note = json.loads(Path(directory, replica_files.REPLICA).read_bytes()) | {"pid": 1}
    yield "size of the replica's file", replica_files.NOTE_BYTES
    yield from ((f"replica's setting {name}", digest) for name, digest in note.pop("settings").items())
    for place, observation in enumerate(zip(Observations._fields, map(str, note.pop("observations")), strict=True)):
        yield f"replica's observation {place}", observation
    yield from ((f"replica's state {name}", value) for name, value in note.items())
    # A node's process runs the files that are installed when it starts, which may be newer than those of its parent.
    yield "program of a node's process", node_process._PROGRAM
    yield from ((f"setting of a node's process {name}", True) for name in node_process._encode_config(config))


def report_of(header: str, lines: str) -> reports.ElectionReport:
    report = reports.ElectionReport.of(b"key", Record(f"{header}\n".encode() + zlib.compress(lines.encode()), 1, None))
    assert report is not None
    return report


def elections() -> Samples:
    header, _, body = without_loop(reports.encoded(HEADER, [ENTRY])).partition(b"\n")
    # Two implementations of zlib may compress the same text differently.
    yield "election report", [header.decode(), zlib.decompress(body).decode()]
    yield "requests to step down", reports.encoded_step_downs([STEP_DOWN]).decode()
    yield (
        "keys of election reports",
        [each.decode() for each in (reports.PROCESSES, reports.ARCHIVE, reports.STEP_DOWNS)],
    )
    yield "key of an unfinished key's record", unfinished_keys.record_key("tenants", "acme").decode()
    yield "intervals of election reports", [reports.HEARTBEAT_S, reports.SILENT_S]
    yield "leases of candidates", [roster_name("consumer"), roster_name("x" * 255)]
    yield "key of the worker's version", WORKER_VERSION
    candidates = Candidates("consumer", 3, 1.5, 7, tuple(CandidateInfo(name) for name in "abcdefgh"))
    for name, strategy in {
        "random": RandomStrategy(),
        "seeded": RandomStrategy(1),
        "weighted": WeightedRandomStrategy(),
    }.items():
        yield f"{name} ranking", "".join(strategy.elect(candidates).scores)
    shares = placement.spread(map(str, range(12)), ["m1", "m2", "m3"])
    yield "shares of a supervisor's keys", {member: " ".join(sorted(share)) for member, share in shares.items()}


def _leases(coordinator: tenure.Coordinator) -> list[Any]:
    return [[each.name, each.max_leaders] for each in coordinator.leases()]


def _records(coordinator: tenure.Coordinator, prefix: str) -> dict[str, Any]:
    return {key: json.loads(record.value) for key, record in coordinator.records.list(prefix)}


def features() -> Samples:
    """Use each feature, and see which leases and records that leaves."""

    def fail(record: FailureRecord) -> None:
        record.waits["r1"] = Backoff(until=1e12, length_s=30.0)
        record.open_terms[0] = TermMarker(replica="r2", slot=0, token=7, stall_s=1.5)

    with tenure.local(node_id="host:1") as coordinator:
        yield "label of a replica", replica_of(coordinator._backend, "host:1", 1, 2)
        with tenure.Lock(coordinator, "stock"), Limit(coordinator, "mail", 5), Limit(coordinator, "api", 2, per=600):
            yield "leases of a lock and a limit", _leases(coordinator)
        # A call keeps one slot of the lease with the limit's name, until the period is over.
        slots = [coordinator.acquire("api", max_leaders=2) for _ in range(2)]
        yield "free slots of a rate limit", [each is not None for each in slots]
        for each in filter(None, slots):
            each.release()

    with tenure.local(node_id="host:1") as coordinator:
        held: list[Any] = []
        MigrationGate(coordinator).run("v1", lambda: held.extend(_leases(coordinator)))
        yield "migration", [held, _records(coordinator, "once/")]
        yield "migrations at startup", [_startup.SHARED_LEASE, _startup.NO_MARKER_RECORD]
        asyncio.run(update_failures(coordinator.aio, "consumer", fail))
        yield "record of a leader's failures", _records(coordinator, f"{core_limits.ELECTION_RECORDS}failures/")

    with tenure.local(node_id="host:1") as coordinator:
        processes = ProcessList(coordinator.aio, "tenants", ElectionOptions(), "shop.aggregate")
        processes.id = "m1"
        asyncio.run(processes.publish(is_backing_off=True, failing=["acme", "17"]))
        ((name, size),) = _leases(coordinator)
        yield "lease of a supervisor's processes", [name, size]
        (member,) = coordinator.group_state(name).leaders
        yield from ((f"supervisor's process {field}", value) for field, value in member.metadata.items())
        processes.leave()

    with tenure.local() as coordinator:
        served: queue.SimpleQueue[str] = queue.SimpleQueue()
        tenants: list[Any] = ["acme", 17, UUID(int=1)]
        with tenure.Supervisor(coordinator, lambda: tenants, lambda key: served.put(_lease_name()), pause=3600):
            yield "leases of a supervisor's keys", sorted(served.get(timeout=60) for _ in tenants)


def _lease_name() -> str:
    return tenure.assert_leader().name


def kinds_of_value() -> Samples:
    """List the tags that each format of a record may contain. A new tag changes a list unless it raises the format."""
    stored = [values.pack(each, "a value", 1000) for each in (*ARGUMENTS, *ENUMS, *TUPLES)]
    assert values.tags_in(stored) == values.TAGS, "add a value of each new kind to the samples"
    found: dict[str, set[str]] = defaultdict(set)
    for value in stored:
        for place, record in {
            "arguments": StoredRun("a", "b1", 1.5, 1, args=[value]),
            "results": StoredRun("a", "b1", 1.5, 1, work=Work({"step": Step("k1", 1, done=True, result=value)})),
            "resolutions": Resolution(True, "operator", value),
        }.items():
            found[f"tags in {place} of format {json.loads(encode(record))['format']}"] |= values.tags_in([value])
    yield from ((name, sorted(tags)) for name, tags in found.items())


def jobs() -> Samples:
    yield "arguments of a run", json.dumps(values.pack(ARGUMENTS, "arguments", 1000))
    yield "enums in a run", json.dumps(values.pack(ENUMS, "arguments", 1000))
    yield "tuples in a run", json.dumps(values.pack(TUPLES, "arguments", 1000))
    yield "description of a sentinel", json.dumps(placeholder.describe_result(object()))
    yield "description of a withheld result", json.dumps(placeholder.describe_result({17: 30}, withheld=True))
    yield "description of a missing result", json.dumps(placeholder.describe_result({"body": b""}))
    # Two releases that disagree on a time would each start a run for it. Berlin's clocks change on these days.
    berlin = Plan(None, "30 2 * * *", 0, "latest", ZoneInfo("Europe/Berlin"))
    for name, plan, start in (
        ("every 7 minutes", Plan(420, None, 0, "latest"), "2027-01-01"),
        ("in spring", berlin, "2027-03-27"),
        ("in autumn", berlin, "2027-10-30"),
    ):
        times = [round(datetime.fromisoformat(f"{start}T12:00:00+00:00").timestamp() * 1000)]
        times += [first := plan.after(times[0]), plan.after(first)]
        yield f"schedule {name}", [str(plan), *map(run_id, times[1:])]
    yield "leases of workers", [keys.WORKER_LEASE, keys.OUTBOX_LEASE, keys.hanging_prefix(RUN), keys.NOTIFY]
    yield "hashed keys of jobs", [keys.name_slot("a b"), keys.run_key("billing", "x" * 64), keys.example_key(RUN)]
    yield "queues", [queues.WORKERS, queues.resolved("billing"), queues.kept("billing", "run")]
    yield "place in the ring of workers", queues.ring_place("job/.worker/0a")
    yield "row of the outbox", deferred.as_text(type(RUN)("é", "b1", 1.5, 2))
    yield "waiting lists", [store.WAITING_LIST, OUTBOX_LIST, queues.waiting_list("billing")]


def stores() -> Samples:
    yield "default namespace", lookup.NAMESPACE
    yield "keys in a store", [names.NAMES, store.RECORDS, documents.ROOT, documents.TOMBSTONES, contention.PRIORITY]
    yield "key of the last sweep", sweep.SWEPT
    yield "key of the mark of scans", store.SCAN_MARK
    yield "notification for all waiters", documents.WAKE_ALL
    # An existing database keeps the routine that it has, so one name must always stand for the same code.
    for found in re.finditer(r"CREATE OR REPLACE \w+ ([\w.]+)\(.*?END \$\$;", schema.SETUP, re.DOTALL):
        yield f"PostgreSQL's routine {found[1]}", digest_of_code(found[0])
    yield "PostgreSQL's subscription", schema.listen("default", "client")
    yield "key in Redis", redis.RedisStore("redis://127.0.0.1", "default")._key.decode()
    yield "fences in a database", [fenced_sql.COLUMN, fenced_sql.TABLE]
    yield "headers of a fenced request", [gate.TOKEN_HEADER, gate.NAME_HEADER, gate.SLOT_HEADER]


def samples() -> dict[str, Any]:
    """Return all samples as this release makes them, in the form that JSON gives them."""
    parts = (connections, group, replica, elections, features, kinds_of_value, jobs, stores, fields.samples)
    text = json.dumps(dict(sample for part in parts for sample in part()), default=bytes.hex)
    found: dict[str, Any] = json.loads(text)
    return found


def stored() -> dict[str, Any]:
    found: dict[str, Any] = json.loads(STORED.read_text())
    return found

"""Check that a misbehaving client cannot stop tenure's servers from serving other clients or from shutting down."""

from __future__ import annotations

import json
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure.cluster.client.operations import Operation, nothing
from tenure.cluster.net.metrics_page import SCRAPERS_MAX
from tenure.cluster.platform.sockets import allow_descriptors
from tenure.cluster.protocol.codes import Op
from tenure.jobs.model.codec import encode
from tenure.jobs.model.records import Registration
from tenure.testing import NodeGroup
from tests.cli import support_cli
from tests.web.support_hostile_clients import call, get, page, terminate_beside_stalled_clients
from tests.web.support_hostile_clients import group as group
from tests.web.support_hostile_clients import metrics_port as metrics_port

pytest.importorskip("uvicorn")

FORMAT = Registration.FORMAT
METADATA = [
    b'{"a":NaN}', b'{"a":1e999}', b'{"worker_version":"\\ud800"}', b'{"\\udfff":1}',
    b'{"a":' + b"[" * 700 + b"]" * 700 + b"}", b"\xff",
]  # fmt: skip
RECORDS = [
    b"no JSON", b"[" * 60_000, b'{"format":%d,"last_ms":1e999}' % FORMAT, b'{"format":%d,"pauses":[NaN]}' % FORMAT,
    b'{"format":%d,"last_ms":%d,"next_ms":-%d}' % (FORMAT, 10**30, 10**30),
    b'{"format":%d,"skipped":[{"first_ms":%d,"last_ms":%d,"reason":"paused"}]}' % (FORMAT, 10**17, 10**400),
    b'{"format":%d,"runs":[{"id":"\\ud800","state":"failed","ended":1e17,"due_ms":1,"node_id":"\\ud800"}]}' % FORMAT,
    b'{"format":%d,"last_ms":%d,"next_ms":1}' % (FORMAT, 10**17),
]  # fmt: skip


def strict(text: str | bytes) -> Any:
    return json.loads(text, parse_constant=pytest.fail)


@pytest.mark.shows("J26")
def test_listings_work_whatever_a_client_has_stored(group: NodeGroup, tmp_path: Path, metrics_port: int) -> None:
    with tenure.connect(group.endpoints) as coordinator, page(group, tmp_path) as (port, _):
        for number, metadata in enumerate(METADATA):
            node_id = b'\xff\n"%d' % number
            entry = b'{"ttl":60,"metadata":%b}' % metadata if number else b'{"ttl":60}'
            for operation in (
                (int(Op.ACQUIRE), bytes([number]) * 16, b"job", 60_000, 10, 0, 0, node_id, metadata),
                (int(Op.ACQUIRE), bytes([number]) * 16, b"tenure.candidate/job", 60_000, 10, 0, 0, node_id, entry),
            ):
                raft_of(coordinator).run(
                    raft_of(coordinator).request(Operation("store", operation, nothing, changes=True), 5.0)
                )
        for number, value in enumerate(RECORDS):
            for folder in ("cursor", "control", "history"):
                name = f"{folder}-{number}"
                coordinator.records.put(f"job/{folder}/{name}", value)
                coordinator.records.put(f"job/about/{name}", encode(Registration(name, "schedule", "every 1 s", 1000)))
            for folder in ("about", "queue/real", "duplicate/real", "worker"):
                coordinator.records.put(f"job/{folder}/{number}", value)
        tenure.job(coordinator, "real")(print).submit("a")

        assert strict(get(port, "/api/jobs"))["statuses"]["unreadable"]
        assert b"\ntenure_jobs_readable 1\n" in get(port, "/metrics")
        assert strict(get(port, "/api/leases"))["found"] == len(METADATA)
        assert len(strict(get(port, "/api/name?name=job"))["candidates"]) == 1
        assert b'tenure_leading{name="job"} %d' % len(METADATA) in get(metrics_port, "/metrics")
        for command, shown in (("leases", "job"), ("leases --history job", "job"), ("jobs list", "real")):
            done = support_cli.tenure([*command.split(), "--connect", group.endpoints, "--json"], tmp_path)
            assert (done.returncode, done.stderr) == (command == "jobs list", "")
            assert shown in str(strict(done.stdout))


@pytest.mark.shows("J26")
def test_silent_connections_do_not_block_metrics_and_probes(group: NodeGroup, metrics_port: int) -> None:
    with ExitStack() as idle_clients:
        for _ in range(SCRAPERS_MAX + 10):
            idle_clients.enter_context(call(metrics_port, b"GET /"))
        assert b"tenure_has_quorum 1" in get(metrics_port, "/metrics")
        assert get(metrics_port, "/ready") == b"ready\n"


@pytest.mark.shows("J26")
def test_dashboard_closes_oldest_idle_connection_when_full(group: NodeGroup, tmp_path: Path) -> None:
    from tenure.web.server import CONNECTIONS_MAX

    allow_descriptors(2 * CONNECTIONS_MAX)
    with page(group, tmp_path) as (port, _), ExitStack() as stack:
        idle_clients = [stack.enter_context(call(port, b"GET /")) for _ in range(CONNECTIONS_MAX + 10)]
        assert strict(get(port, "/readyz")) == {"ready": True}
        with suppress(ConnectionResetError):
            assert idle_clients[0].recv(1) == b""


@pytest.mark.shows("J19")
def test_servers_exit_on_sigterm_despite_stalled_clients(group: NodeGroup, tmp_path: Path, metrics_port: int) -> None:
    terminate_beside_stalled_clients(group, tmp_path, metrics_port, within_s=60)

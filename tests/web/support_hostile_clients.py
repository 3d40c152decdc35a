"""Runs a node and the dashboard as processes, beside clients that stall."""

from __future__ import annotations

import base64
import os
import signal
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tenure.cluster.net.handshake import DialerHandshake
from tenure.cluster.platform.ports import Hello
from tenure.cluster.protocol.codec import frame, pack
from tenure.cluster.protocol.codes import Op
from tenure.testing import NodeGroup
from tests.cli import support_cli
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.web.support import ADMIN

WITHIN_S = 20.0


def get(port: int, path: str) -> bytes:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=WITHIN_S) as response:
        body: bytes = response.read()
        return body


def responds(port: int, path: str) -> bool:
    with suppress(OSError):
        return bool(get(port, path))
    return False


def call(port: int, data: bytes) -> socket.socket:
    """Open a connection that sends ``data`` and then neither writes nor reads."""
    connection = socket.create_connection(("127.0.0.1", port), WITHIN_S)
    with suppress(ConnectionError):
        connection.sendall(data)
    return connection


@contextmanager
def page(group: NodeGroup, directory: Path) -> Iterator[tuple[int, subprocess.Popen[str]]]:
    (port,) = free_ports(1)
    arguments = ["web", "--connect", group.endpoints, "--listen", f"127.0.0.1:{port}", "--insecure"]
    with support_cli.start(arguments, directory, env={"TENURE_ADMIN_PASSWORD": ADMIN[1]}) as process:
        try:
            eventually(lambda: responds(port, "/readyz"), WITHIN_S, "the dashboard responds")
            yield port, process
        finally:
            process.kill()


@pytest.fixture
def metrics_port() -> int:
    return free_ports(1)[0]


@pytest.fixture
def group(tmp_path: Path, metrics_port: int) -> Iterator[NodeGroup]:
    options = ["--durability", "process", "--metrics", f"127.0.0.1:{metrics_port}", "--metrics-names", "job"]
    with NodeGroup(tmp_path, 1, options) as started:
        yield started


def terminate_beside_stalled_clients(group: NodeGroup, tmp_path: Path, metrics_port: int, within_s: float) -> None:
    (node,) = group.nodes
    node_port = int(node.address.split(":")[1])
    hello = frame(DialerHandshake(Hello("client", "deaf", b"I" * 16), [], b"N" * 32).start()) + frame(pack([b""]))
    post = (
        b"POST /api/revoke HTTP/1.1\r\nHost: a\r\nAuthorization: Basic %b\r\nX-Tenure: 1\r\nContent-Length: 9\r\n\r\n{"
    ) % base64.b64encode(":".join(ADMIN).encode())
    with page(group, tmp_path) as (port, process), ExitStack() as clients:
        for data in (b"", b"GET /", post, b"GET /page.js HTTP/1.1\r\nHost: a\r\n\r\n" * 1000):
            clients.enter_context(call(port, data))
        stream = clients.enter_context(call(port, b"GET /api/events HTTP/1.1\r\nHost: a\r\n\r\n"))
        assert stream.recv(12) == b"HTTP/1.1 200"
        process.terminate()
        assert "Traceback" not in process.communicate(timeout=within_s)[1]

        clients.enter_context(call(metrics_port, b"GET /"))
        clients.enter_context(call(node_port, hello[:9]))
        non_reading = clients.enter_context(call(node_port, hello))
        non_reading.recv(1)
        non_reading.sendall(frame(pack([1, 0, [int(Op.STATUS)]])) * 10_000)
        assert node.status() is not None
        os.kill(node.pid, signal.SIGTERM)
        eventually(lambda: not node.alive, within_s, "the node exits")

"""A group trusts only its own authority, even if the application has patched ``ssl``, as with real truststore."""

from __future__ import annotations

import contextlib
import ssl
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import astuple
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli.child_process import free_ports
from tenure.cluster.net.tls import Credentials, Tls
from tenure.runtime.errors import AuthenticationError, UsageError
from tests.cli.support_cli import environ
from tests.support.certificates import HOST, Authority

pytestmark = pytest.mark.shows("T7")

SECRET = "a-value-of-enough-bytes"
INJECT = "import truststore; truststore.inject_into_ssl()"
IMPORT = "import sys, tenure, tenure.cluster.net.tls; from tenure.cluster import Tls"
ORDERS = {"before": f"{INJECT}\n{IMPORT}", "after": f"{IMPORT}\n{INJECT}"}
NODE = """
peers = {peers!r}
with tenure.join({address!r}, peers=peers, single=not peers, data_dir={data_dir!r}, {credentials}) as coordinator:
    print(coordinator.acquire({address!r}, timeout=60).token > 0, flush=True)
    sys.stdin.read()
"""
CLIENT = """
try:
    print(tenure.connect({address!r}, timeout=30, {credentials}).acquire("mine").token > 0)
except tenure.CoordinationError as error:
    print(error)
"""


def tls_argument(files: Tls) -> str:
    return f"tls=Tls{astuple(files)!r}"


class Machine(contextlib.ExitStack):
    """Runs programs that use truststore. ``public`` is one of the system's authorities there."""

    def __init__(self, directory: Path, head: str) -> None:
        super().__init__()
        self.ours, self.public = Authority(directory), Authority(directory, "public")
        self._directory = directory
        self._head = head

    def start(self, program: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-c", self._head + program],
            env=environ({"SSL_CERT_FILE": str(self.public.ca)}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def form_group(self, credentials: str, size: int) -> list[str]:
        peers = [f"{HOST}:{port}" for port in free_ports(size)]
        nodes = [
            self.start(
                NODE.format(
                    address=each,
                    peers=peers if size > 1 else None,
                    data_dir=str(self._directory / each),
                    credentials=credentials,
                )
            )
            for each in peers
        ]
        assert [node.stdout and node.stdout.readline() for node in nodes] == ["True\n"] * size
        return peers

    def acquire(self, address: str, credentials: str) -> str:
        return self.start(CLIENT.format(address=address, credentials=credentials)).communicate(timeout=120)[0].strip()


@pytest.fixture(params=ORDERS)
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine]:
    pytest.importorskip("truststore")
    with Machine(tmp_path, ORDERS[request.param]) as machine:
        yield machine


def test_group_with_a_secret_serves_its_clients(machine: Machine) -> None:
    address, *_ = machine.form_group(f"secret={SECRET!r}", 3)
    assert machine.acquire(address, f"secret={SECRET!r}") == "True"


def test_group_with_certificates_serves_its_clients_and_refuses_a_public_certificate(machine: Machine) -> None:
    address, *_ = machine.form_group(tls_argument(machine.ours.issue("node", HOST)), 3)
    assert machine.acquire(address, tls_argument(machine.ours.issue("client"))) == "True"
    stranger = machine.public.issue("stranger", ca=machine.ours.ca)
    with (
        pytest.raises(AuthenticationError, match="unknown ca"),
        tenure.connect(address, tls=stranger, timeout=30) as client,
    ):
        client.acquire("theirs")


def test_client_refuses_a_node_with_a_public_certificate(machine: Machine, tmp_path: Path) -> None:
    both = tmp_path / "both.pem"
    both.write_bytes(machine.ours.ca.read_bytes() + machine.public.ca.read_bytes())
    (address,) = machine.form_group(tls_argument(machine.public.issue("impostor", HOST, ca=both)), 1)
    assert "certificate was rejected" in machine.acquire(address, tls_argument(machine.ours.issue("client")))


@pytest.mark.quick
@pytest.mark.parametrize("patch", ["ignores tenure's TLS settings", "trusts further authorities"])
def test_standard_class_that_is_patched_in_place_is_refused(
    patch: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrap_bio = ssl.SSLContext.wrap_bio

    def patched(context: ssl.SSLContext, *args: Any, **options: Any) -> ssl.SSLObject:
        if patch.startswith("ignores"):
            context = ssl.SSLContext(context.protocol)
        context.load_verify_locations(Authority(tmp_path, "public").ca)
        return wrap_bio(context, *args, **options)

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", patched)
    with pytest.raises(UsageError, match=patch):
        Credentials(Authority(tmp_path).issue("node", HOST))

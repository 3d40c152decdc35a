"""Shared helpers for the tests of the adapters other than PostgreSQL and Redis."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import ssl
import stat
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

import tenure
from tenure.core.index import Position
from tenure.stores import lookup
from tenure.testing import StoreContract
from tests.stores.support_accounts import check_leases_and_jobs
from tests.stores.support_index import call, put
from tests.stores.support_kills import check_mutual_exclusion
from tests.stores.support_servers import Server
from tests.support import eventually

PASSWORD = "hunter2-secret"


def certificates(directory: str) -> str:
    """Write ``ca.crt``, and ``server.pem`` with a key and certificate for 127.0.0.1. Return the path of ``ca.crt``."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(f"{directory}/ca.crt")
    issued = authority.issue_cert("127.0.0.1")
    # Java reads only PKCS 8.
    key = load_pem_private_key(issued.private_key_pem.bytes(), None).private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
    )
    Path(directory, "server.pem").write_bytes(key + issued.cert_chain_pems[0].bytes())
    return f"{directory}/ca.crt"


def http(method: str, url: str, body: object = None, authority: str | None = None, token: str = "") -> Any:
    headers = {"Content-Type": "application/json", **({"Authorization": token} if token else {})}
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=10, context=ssl.create_default_context(cafile=authority)) as reply:
            text = reply.read()
    except urllib.error.HTTPError as error:
        with error:
            raise OSError(error.read()) from None
    return json.loads(text) if text.startswith((b"{", b"[")) else text


def take_and_release(coordinator: tenure.Coordinator) -> None:
    lease = coordinator.acquire("a")
    assert lease is not None
    lease.release()


def connection_error(url: str, kind: type[Exception], timeout: float = 30.0) -> str:
    """Return the text of the error that connecting and acquiring a lease raises. Assert that it hides the password."""
    with pytest.raises(kind) as caught, tenure.connect(url, timeout=timeout) as coordinator:
        coordinator.acquire("refused")
    text = f"{caught.value} {caught.value!r}"
    assert PASSWORD not in text
    return text


@contextlib.contextmanager
def frozen(server: Server) -> Iterator[None]:
    assert server.process is not None
    server.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, server.process.pid, os.WSTOPPED)
    try:
        yield
    finally:
        server.process.send_signal(signal.SIGCONT)


def connections_to(server: Server) -> set[int]:
    """Return the local ports of this process's connections to a server."""
    ports = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with socket.socket(fileno=os.dup(descriptor)) as duplicate:
                    if duplicate.getpeername() == ("127.0.0.1", server.port):
                        ports.add(duplicate.getsockname()[1])
    return ports


class ServerContract(StoreContract):
    """Extends ``StoreContract`` with server faults. It needs a ``server`` fixture with a ``url`` attribute."""

    restarts = True
    # The number of monitoring connections that the client library opens on its own.
    monitors = 0

    @pytest.fixture
    def store_url(self, server: Any) -> str:
        return str(server.url)

    def test_call_to_frozen_server_times_out_and_next_call_works(self, server: Any) -> None:
        with self.opened(server.url) as store:
            with frozen(server):
                with pytest.raises(Exception) as caught:  # noqa: PT011
                    store.read("n/a", 0.3)
                assert "time" in repr(caught.value).lower()
            assert store.read("n/a", 10.0).value is None

    def test_connections_are_reused_and_trimmed(self, server: Any) -> None:
        others = connections_to(server)
        with self.opened(server.url) as store, ThreadPoolExecutor(store.max_connections) as threads:
            list(threads.map(lambda _: store.read("n/a", 10.0), range(40)))
            assert len(connections_to(server) - others) <= store.max_connections + self.monitors
            store.trim()
            eventually(lambda: len(connections_to(server) - others) <= 1 + self.monitors, 20.0, "the rest are closed")
            assert store.read("n/a", 10.0).value is None

    @pytest.mark.shows("V15")
    def test_account_suffices_for_leases_and_jobs(self, server: Any) -> None:
        check_leases_and_jobs(f"{server.url}{'&' if '?' in server.url else '?'}namespace=backlog", runs=3)

    @pytest.mark.shows("V46")
    def test_job_records_are_only_scanned_again_after_a_write(
        self, server: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def count() -> int:
            return sum(size.records for size in call(reader, "queue_sizes", "q").values())

        def counts_without_scan() -> bool:
            with mock.patch.object(provider, "scan", autospec=True, side_effect=provider.scan) as scan:
                count()
            return not scan.called

        url = f"{server.url}{'&' if '?' in server.url else '?'}namespace=idle"
        provider = lookup.find(url).provider
        monkeypatch.setattr("tenure.stores.store.MARKED_FROM", 1)
        monkeypatch.setattr("tenure.stores.store.RESCANNED_PER_S", 0.001)
        with tenure.connect(url, timeout=30) as reader, tenure.connect(url, timeout=30) as writer:
            for written in range(1, 4):
                put(writer, f"job/{written}", Position("q", 1))
                assert count() == written
                eventually(counts_without_scan, 30.0)

    def test_mutual_exclusion_under_kills_freezes_and_restart(self, server: Any, tmp_path: Path) -> None:
        url = f"{server.url}{'&' if '?' in server.url else '?'}namespace=kills"
        check_mutual_exclusion(url, tmp_path, server.restart if self.restarts else None)

"""A store's certificate must come from the authority that the user has named, even if ``ssl`` is patched."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import struct
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tenure.cluster.net.tls import Tls
from tests.cli.support_cli import environ
from tests.support.certificates import HOST, Authority

pytestmark = pytest.mark.shows("T7")

PATCHES = {
    "nothing": "",
    "truststore": "import truststore; truststore.inject_into_ssl()",
    # Its sockets work only with its own class of contexts.
    "gevent": "import gevent.monkey; gevent.monkey.patch_all(thread=False)",
}
# The driver, and a URL that names an authority.
STORES = {
    "etcd": ("urllib3", "etcd+https://{address}?cacert={ca}"),
    "consul": ("urllib3", "consul+https://{address}?ca_file={ca}"),
    "kubernetes": ("kubernetes", "kubernetes://?kubeconfig={kubeconfig}"),
    "mysql": ("pymysql", "mysql://root@{address}/shop?ssl-ca={ca}"),
    "zookeeper": ("kazoo", "zookeeper+tls://{address}?ca={ca}"),
}
PROGRAM = """
import contextlib, tenure
while True:
    with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
        tenure.connect({url!r}, timeout=60)
"""
# MySQL speaks first. This offers protocol 4.1 and TLS, and the client's request for TLS has a fixed size.
MYSQL_GREETING = b"\x0a8.0.0\0" + bytes(13) + struct.pack("<H", 0x0A00) + bytes(29)
MYSQL_REQUEST_BYTES = 36


class Listener:
    """Accepts the connections of a program, and goes no further than the TLS handshake."""

    def __init__(self, listening: socket.socket, store: str) -> None:
        self._listening = listening
        self._store = store

    def is_trusted_with(self, files: Tls) -> bool:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.cert, files.key)
        context.num_tickets = 0
        while True:
            connection, _ = self._listening.accept()
            # On a busy machine, the program may give up on a connection, and open another.
            with connection, contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                if self._store == "mysql":
                    connection.sendall(struct.pack("<I", len(MYSQL_GREETING)) + MYSQL_GREETING)
                    connection.recv(MYSQL_REQUEST_BYTES, socket.MSG_WAITALL)
                try:
                    context.wrap_socket(connection, server_side=True).close()
                except ssl.SSLError as error:
                    if "ALERT" in str(error):
                        return False
                    raise
                return True


@contextlib.contextmanager
def connecting(store: str, url: str, patch: str, ours: Authority, public: Authority) -> Iterator[Listener]:
    """Run a program that keeps connecting to ``url``. ``public`` is one of the system's authorities there."""
    pytest.importorskip(STORES[store][0])
    with socket.create_server((HOST, 0)) as listening:
        listening.settimeout(60)
        address = f"{HOST}:{listening.getsockname()[1]}"
        kubeconfig = ours.ca.with_name("kubeconfig")
        cluster = {"server": f"https://{address}", "certificate-authority": str(ours.ca)}
        settings = {
            "clusters": [{"name": "c", "cluster": cluster}],
            "contexts": [{"name": "shop", "context": {"cluster": "c"}}],
            "current-context": "shop",
        }
        kubeconfig.write_text(json.dumps(settings))
        program = PATCHES[patch] + PROGRAM.format(url=url.format(address=address, ca=ours.ca, kubeconfig=kubeconfig))
        with subprocess.Popen([sys.executable, "-c", program], env=environ({"SSL_CERT_FILE": str(public.ca)})) as child:
            try:
                yield Listener(listening, store)
            finally:
                child.kill()


@pytest.mark.parametrize(
    ("store", "patch"),
    [*((store, "truststore") for store in STORES), ("zookeeper", "nothing"), ("etcd", "gevent"), ("mysql", "gevent")],
)
def test_only_the_named_authority_is_trusted(store: str, patch: str, tmp_path: Path) -> None:
    if patch != "nothing":
        pytest.importorskip(patch)
    ours, public = Authority(tmp_path), Authority(tmp_path, "public")
    with connecting(store, STORES[store][1], patch, ours, public) as listener:
        assert not listener.is_trusted_with(public.issue("impostor", HOST))
        assert not listener.is_trusted_with(ours.issue("neighbor", "other.example"))
        assert listener.is_trusted_with(ours.issue("store", HOST))


def test_authority_that_was_removed_from_its_file_is_no_longer_trusted(tmp_path: Path) -> None:
    urllib3 = pytest.importorskip("urllib3")
    from tenure.stores.providers._http import _restrict_trust

    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    server = old.issue("store", HOST)
    with socket.create_server((HOST, 0)) as listening, ThreadPoolExecutor(1) as client:
        listening.settimeout(60)
        url = f"https://{HOST}:{listening.getsockname()[1]}"
        with _restrict_trust(urllib3.PoolManager(1, ca_certs=str(old.ca))) as pool:
            for is_trusted in (True, False):
                request = client.submit(pool.request, "GET", url, retries=False, timeout=60)
                assert Listener(listening, "etcd").is_trusted_with(server) is is_trusted
                assert request.exception()
                old.ca.write_bytes(new.ca.read_bytes())


@pytest.mark.parametrize("store", ["etcd", "zookeeper"])
def test_authorities_of_the_system_are_trusted_if_none_is_named(store: str, tmp_path: Path) -> None:
    pytest.importorskip("truststore")
    ours, public = Authority(tmp_path), Authority(tmp_path, "public")
    with connecting(store, STORES[store][1].partition("?")[0], "truststore", ours, public) as listener:
        assert not listener.is_trusted_with(ours.issue("unknown", HOST))
        assert listener.is_trusted_with(public.issue("store", HOST))

"""ZooKeeper as the store, against a real server from Debian's ``libzookeeper-java``."""

from __future__ import annotations

import logging
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.errors import AuthenticationError
from tests.stores.support_providers import PASSWORD, ServerContract, certificates, refusal, take_and_release
from tests.stores.support_servers import Server
from tests.support_cluster import free_ports
from tests.support_required import needs

JARS = [
    f"/usr/share/java/{name}.jar"
    for name in ("zookeeper", "zookeeper-jute", "slf4j-api", "slf4j-nop", "metrics-core", "snappy-java")
]


class Zookeeper(Server):
    def __init__(self) -> None:
        super().__init__()
        self.authority, (self.tls_port,) = certificates(self.home), free_ports(1)
        self.url = f"zookeeper://shop:{PASSWORD}@127.0.0.1:{self.port}/apps/tenure"
        settings = f"""dataDir=data clientPortAddress=127.0.0.1 clientPort={self.port} admin.enableServer=false
            secureClientPortAddress=127.0.0.1 secureClientPort={self.tls_port} ssl.keyStore.location=server.pem ssl.clientAuth=none
            serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory"""
        Path(self.home, "zoo.cfg").write_text("\n".join(settings.split()))
        jars = ":".join(JARS + [str(jar) for jar in Path(JARS[0]).parent.glob("netty-*.jar")])
        self.command = [
            "java",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            jars,
            "org.apache.zookeeper.server.ZooKeeperServerMain",
            "./zoo.cfg",
        ]

    def ask(self, *words: Any) -> Any:
        with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
            connection.sendall(b"srvr")
            assert b"Zookeeper version" in connection.recv(100)


@pytest.fixture(scope="module")
def server() -> Iterator[Zookeeper]:
    needs("zookeeper", "kazoo", "java", JARS[0])
    with Zookeeper().running() as started:
        yield started


class TestZookeeper(ServerContract):
    pass


def test_tls_works_and_only_the_creator_may_use_the_nodes(server: Zookeeper, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.NOTSET + 1)
    url = server.url.replace("zookeeper:", "zookeeper+tls:").replace(f":{server.port}/", f":{server.tls_port}/")
    with tenure.connect(f"{url}?ca={server.authority}") as coordinator:
        take_and_release(coordinator)
    # In a process of its own, because kazoo does not close a socket whose handshake failed.
    untrusted = subprocess.run(
        [sys.executable, "-c", f"import tenure; tenure.connect({url!r}, timeout=1)"], capture_output=True, check=False
    )
    assert b"Unavailable" in untrusted.stderr
    assert "may not use /apps/tenure/default" in refusal(
        server.url.replace(PASSWORD, PASSWORD * 2), AuthenticationError
    )
    assert PASSWORD not in caplog.text

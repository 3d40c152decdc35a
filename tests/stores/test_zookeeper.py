"""ZooKeeper as the store, against a real server from Debian's ``libzookeeper-java``."""

from __future__ import annotations

import contextlib
import logging
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.errors import AuthenticationError
from tenure.stores import Document, lookup
from tests.stores.support_kills import check_leader_failover
from tests.stores.support_providers import PASSWORD, ServerContract, certificates, connection_error, take_and_release
from tests.stores.support_servers import Server, running_together
from tests.support.nodes import free_ports
from tests.support.required import needs

JARS = [
    f"/usr/share/java/{name}.jar"
    for name in ("zookeeper", "zookeeper-jute", "slf4j-api", "slf4j-nop", "metrics-core", "snappy-java")
]


class Zookeeper(Server):
    patience_s = 60.0

    def __init__(self) -> None:
        super().__init__()
        self.authority, (self.tls_port,) = certificates(self.home), free_ports(1)
        self.url = f"zookeeper://shop:{PASSWORD}@127.0.0.1:{self.port}/apps/tenure"
        settings = f"""dataDir=data clientPortAddress=127.0.0.1 clientPort={self.port} admin.enableServer=false
            secureClientPortAddress=127.0.0.1 secureClientPort={self.tls_port}
            ssl.keyStore.location=server.pem ssl.clientAuth=none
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

    def execute(self, *words: Any) -> Any:
        with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
            connection.sendall(b"srvr")
            with connection.makefile() as reply:
                status = reply.read()
        assert "Zookeeper version" in status
        return status

    def join(self, number: int, peers: list[str]) -> None:
        """Configure this server as a member of an ensemble."""
        Path(self.home, "data").mkdir()
        Path(self.home, "data/myid").write_text(str(number))
        with open(f"{self.home}/zoo.cfg", "a") as settings:
            settings.write("\n".join(["", "tickTime=1000", "initLimit=20", "syncLimit=5", *peers]))
        self.command[-2] = "org.apache.zookeeper.server.quorum.QuorumPeerMain"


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
    # Use a subprocess, because kazoo leaks the socket when a TLS handshake fails.
    untrusted = subprocess.run(
        [sys.executable, "-c", f"import tenure; tenure.connect({url!r}, timeout=1)"], capture_output=True, check=False
    )
    assert b"Unavailable" in untrusted.stderr
    assert "not allowed to access /apps/tenure/default" in connection_error(
        server.url.replace(PASSWORD, PASSWORD * 2), AuthenticationError
    )
    assert PASSWORD not in caplog.text


@pytest.mark.campaign
def test_cluster_of_three_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    needs("zookeeper", "kazoo", "java", JARS[0])
    members = [Zookeeper() for _ in range(3)]
    peers = ["server.{}=127.0.0.1:{}:{}".format(number, *free_ports(2)) for number in (1, 2, 3)]
    for number, member in enumerate(members, 1):
        member.join(number, peers)
    with running_together(members):
        check_leader_failover(
            members, lambda member: "Mode: leader" in member.execute(), "zookeeper://{}".format, tmp_path
        )


@pytest.mark.shows("V46")
def test_scan_fetches_the_names_only_after_they_have_changed(server: Any) -> None:
    from kazoo.client import KazooClient

    target = lookup.find(server.url, "names")
    listing = mock.patch.object(
        KazooClient, "get_children_async", autospec=True, side_effect=KazooClient.get_children_async
    )
    with contextlib.closing(target.store()) as reader, contextlib.closing(target.store()) as writer, listing as listed:
        writer.open(10.0)
        for old, new in [(None, "1" * 16), ("1" * 16, "2" * 16), ("2" * 16, None)]:
            assert writer.swap("r/a", old, Document(new, b"{}") if new else None, 10.0)[0]
            for _ in range(2):
                assert [seen.version for seen in reader.scan("r/", None, 10.0)[0].values()] == ([new] if new else [])
        assert listed.call_count == 2

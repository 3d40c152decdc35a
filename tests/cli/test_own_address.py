"""``tenure node --peers`` without ``--listen``. ``tests/docs/test_examples.py`` runs the README's line."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

import tenure
from tenure.cli.group import own_address
from tenure.cluster.config import NodeConfig
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.platform.ports import Env
from tenure.cluster.replica.finder import ReplicaFinder
from tenure.cluster.storage import meta
from tenure.runtime.address import Address
from tests.cli.support_cli import WITHIN_S, start
from tests.support import eventually
from tests.support.nodes import free_ports

SECRET = Secrets.of("the secret of this group")
DNS = {"here": ["192.0.2.1"], "there": ["192.0.2.2"], "debian": ["127.0.1.1"]}


class Machine:
    async def resolve(self, host: str, timeout_s: float) -> list[str]:
        if host[0].isdigit():
            return [host]
        if host not in DNS:
            raise socket.gaierror
        return DNS[host]

    def is_local(self, host: str) -> bool:
        return host not in DNS["there"]

    def source_address(self, host: str) -> str:
        return DNS["here"][0]


@pytest.fixture
def stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    monkeypatch.chdir(tmp_path)
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def peers() -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(3)]


def choose(stack: ExitStack, peers: list[str], **settings: Any) -> NodeConfig:
    config = NodeConfig(Address(), tuple(peers), **settings)
    return asyncio.run(own_address.choose(cast(Env, Machine()), config, stack))


def where_to_listen(config: NodeConfig) -> str:
    finder = ReplicaFinder(cast(Env, Machine()), config, Mock(), None)
    return str(asyncio.run(finder.where_to_listen(config.listen)))


@pytest.mark.shows("N29")
@pytest.mark.parametrize(("other", "listen"), [("there:7101", "*:7101"), ("debian:7102", "debian:7101")])
def test_listen_treats_the_name_of_the_machine_as_peers_does(
    other: str, listen: str, caplog: pytest.LogCaptureFixture
) -> None:
    me = Address.parse("debian:7101")
    assert where_to_listen(NodeConfig(me, (other,), secrets=SECRET)) == listen
    assert where_to_listen(NodeConfig(me, discover=(me, Address.parse(other)), secrets=SECRET)) == listen
    assert ("listener.loopback_only" in caplog.text) == (listen == str(me))
    assert ("listener.all_interfaces" in caplog.text) == (listen != str(me))


def test_listener_is_not_widened_without_a_secret(caplog: pytest.LogCaptureFixture) -> None:
    assert where_to_listen(NodeConfig(Address.parse("debian:7101"), ("there:7101",), insecure=True)) == "debian:7101"
    assert "listener.loopback_only" in caplog.text


@pytest.mark.parametrize(("me", "listen"), [("here:7101", "here:7101"), ("debian:7101", "*:7101")])
def test_a_node_listens_where_the_other_machines_reach_it(stack: ExitStack, me: str, listen: str) -> None:
    config = choose(stack, ["gone:7101", "there:7101", me])
    assert (config.address, where_to_listen(replace(config, secrets=SECRET))) == (me, listen)
    with pytest.raises(tenure.UsageError, match="no secret"):
        config.check()


def test_a_machine_that_is_not_listed_is_refused(stack: ExitStack) -> None:
    with pytest.raises(tenure.UsageError, match=r"none of the peers .*cannot look up gone.*--listen"):
        choose(stack, ["gone:7101", "there:7101"])


def test_an_address_is_taken_once_even_before_its_node_listens(stack: ExitStack, peers: list[str]) -> None:
    stack.enter_context(socket.create_server(("127.0.0.1", Address.parse(peers[0]).port)))
    assert [choose(stack, peers).address for _ in range(2)] == peers[1:]
    with pytest.raises(tenure.UsageError, match="addresses in --peers are in use"):
        choose(stack, peers)


def test_an_address_with_a_default_directory_comes_first(stack: ExitStack, peers: list[str]) -> None:
    Path("tenure-data", peers[2]).mkdir(parents=True)
    assert [choose(stack, peers).address for _ in peers] == [peers[2], *peers[:2]]


def test_data_that_was_written_with_listen_never_gets_another_address(stack: ExitStack, peers: list[str]) -> None:
    formed = {peer: peer.encode() for peer in peers}
    for directory, incarnation in (("original", formed[peers[1]]), ("added", b"later")):
        Path(directory).mkdir()
        state = meta.PersistentState(incarnation=incarnation, formed=formed, joined=True)
        Path(directory, meta.NAME).write_bytes(meta.encode(state))
    assert choose(stack, peers, data_dir="original").address == peers[1]
    with pytest.raises(tenure.UsageError, match=f"belongs to {peers[1]}, which is in use"):
        choose(stack, peers, data_dir="original")
    with pytest.raises(tenure.UsageError, match="could belong to any of them"):
        choose(stack, peers, data_dir="added")


def test_directories_keep_their_addresses_when_nodes_restart_in_another_order(stack: ExitStack, tmp_path: Path) -> None:
    peers = [f"localhost:{port}" for port in free_ports(3)]
    nodes: dict[str, subprocess.Popen[str]] = {}

    def run(*directories: str) -> dict[str, str]:
        """Start nodes together, and return their directories by address."""
        for directory in directories:
            line = ["node", "--peers", ",".join(peers), "--data-dir", directory, "--log-level", "error"]
            nodes[directory] = stack.enter_context(start(line, tmp_path))
            stack.callback(nodes[directory].kill)
        return {ready_at(nodes[directory]): directory for directory in directories}

    def ready_at(node: subprocess.Popen[str]) -> str:
        assert node.stdout is not None
        line = node.stdout.readline()
        assert line.endswith(" is ready\n"), node.communicate()
        return line.split()[2]

    first, second, third = map(run("a", "b", "c").__getitem__, peers)
    with tenure.connect(peers, timeout=WITHIN_S) as client:
        client.records.put("kept", b"yes")
        eventually(lambda: all(each.voter for each in client.members.list()), WITHIN_S, "all three have joined")
    # The third node gets a new disk, which is not among those of the bootstrap nodes.
    nodes[third].kill()
    nodes[third].wait()
    shutil.rmtree(third)
    assert run(third) == {peers[2]: third}

    stack.close()
    assert run(third, second) == {peers[2]: third, peers[1]: second}
    assert run(first) == {peers[0]: first}
    with tenure.connect(peers, timeout=WITHIN_S) as client:
        assert client.records.get("kept") is not None

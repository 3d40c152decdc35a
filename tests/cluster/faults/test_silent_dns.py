"""The DNS server is frozen, so that lookups get neither an answer nor an error."""

from __future__ import annotations

import contextlib
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tests.cluster.faults.support_group import NODE_PORT
from tests.cluster.faults.support_netns import NETWORK, Network, inside, network
from tests.support import eventually
from tests.support.nodes import ROOT, NodeProcess

pytestmark = pytest.mark.shows("L7")

LOOKUP_S = 30


class Dns:
    """A DNS server in the hub. ``hosts`` maps the name of each machine to its address."""

    def __init__(self, net: Network, directory: Path) -> None:
        self.net = net
        self.hosts = {f"node{number}.test": host for number, host in enumerate(net.addresses)}
        self._settings = directory / "resolv.conf"
        self._settings.write_text(f"nameserver {NETWORK}.254\noptions timeout:{LOOKUP_S} attempts:1\n")
        records = [f"--host-record={name},{host}" for name, host in self.hosts.items()]
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/"]
        self.server = subprocess.Popen([*self.prefix(net.hub), "dnsmasq", *options, *records])

    def prefix(self, namespace: str) -> list[str]:
        """Return the command that runs a program in ``namespace``, with this server as its only one."""
        # ``ip netns exec`` also creates a mount namespace, so the machine's own file is not affected.
        script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        return ["ip", "netns", "exec", namespace, "sh", "-c", script, str(self._settings)]

    def answers(self) -> bool:
        command = [*self.prefix(self.net.hub), "getent", "hosts", "node0.test"]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def freeze(self) -> None:
        self.server.send_signal(signal.SIGSTOP)


@pytest.fixture
def dns(tmp_path: Path) -> Iterator[Dns]:
    if shutil.which("dnsmasq") is None:
        pytest.skip("dnsmasq is not installed (Debian: dnsmasq-base)")
    with network(3) as net:
        made = Dns(net, tmp_path)
        try:
            eventually(made.answers, 20.0, "the DNS server answers")
            yield made
        finally:
            made.server.kill()
            made.server.wait()


def _leader(dns: Dns) -> str:
    endpoints = [f"{host}:{NODE_PORT}" for host in dns.net.addresses]
    with inside(dns.net.hub), tenure.connect(endpoints, timeout=20.0) as coordinator:
        eventually(lambda: coordinator.status().leader, 20.0, "there is a Raft leader")
        return str(coordinator.status().leader)


def test_holder_keeps_its_lease_when_the_leader_dies(dns: Dns, tmp_path: Path) -> None:
    addresses = [f"{name}:{NODE_PORT}" for name in dns.hosts]
    options = ("--durability", "process", "--insecure")
    nodes = {each: NodeProcess(each, addresses, tmp_path, options, f"0.0.0.0:{NODE_PORT}") for each in addresses}
    with contextlib.ExitStack() as stack:
        for node, host in zip(nodes.values(), dns.net.addresses, strict=True):
            node.prefix = dns.prefix(dns.net.machine(host))
            node.start()
            stack.callback(node.kill)
        leader = nodes[_leader(dns)]
        # The holder is given only the leader, so it has never connected to the successor.
        program = [sys.executable, "-m", "tests.cluster.faults.program_named_holder", leader.address]
        holder = stack.enter_context(
            subprocess.Popen(
                [*dns.prefix(dns.net.hub), *program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
            )
        )
        stack.callback(holder.kill)

        def report() -> str:
            assert holder.stdin is not None
            assert holder.stdout is not None
            holder.stdin.write("\n")
            holder.stdin.flush()
            return holder.stdout.readline().strip()

        eventually(lambda: report() == "Extended 3", 20.0, "the lease is held, and all nodes are connected")
        dns.freeze()
        leader.kill()
        eventually(lambda: report() == "Extended 2", 20.0, "the next leader extends the lease")
        # The new process cannot resolve any name, so the other nodes have to connect to it.
        leader.start()
        eventually(lambda: report() == "Extended 3", 20.0, "the old leader is back")


def test_error_blames_dns_and_the_program_exits(dns: Dns) -> None:
    dns.freeze()
    program = f"import tenure; tenure.connect('node0.test:{NODE_PORT}', timeout=3)"
    # The timeout expires if the program waits for the lookup.
    result = subprocess.run(
        [*dns.prefix(dns.net.hub), sys.executable, "-c", program],
        capture_output=True,
        text=True,
        check=False,
        timeout=LOOKUP_S - 5,
    )
    assert "the DNS lookup of node0.test failed: no answer" in result.stderr

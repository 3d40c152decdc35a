"""Start and stop the servers, each on free loopback ports and with its data in a temporary directory.

Each system is a context manager that yields a function ``leader()``. It returns the address to connect to, which is the
leader's in a replicated system.
"""

from __future__ import annotations

import json
import re
import socket
import subprocess
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from importlib import metadata
from pathlib import Path

import pytest

from bench.group import environ_for, running_group
from bench.peers import install, with_pysyncobj
from bench.peers.locks import ROW_TABLE, SECRET, url
from tenure.stores import lookup
from tenure.stores.connect import prepare
from tenure.testing import NodeGroup, eventually, free_ports
from tests.support.postgres import running_postgres

Leader = Callable[[], str]
READY_WITHIN_S = 60.0
# This wrapper kills the server when standard input is closed, so that no server outlives the benchmark.
GUARD = '"$@" </dev/null & cat; kill -9 $!; wait'


def start(stack: ExitStack, command: Sequence[str], log: Path) -> None:
    """Start a server that is stopped when ``stack`` closes."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            ["sh", "-c", GUARD, "sh", *command],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    assert process.stdin is not None
    stack.callback(process.wait)
    stack.callback(process.stdin.close)


def find(addresses: Sequence[str], leads: Callable[[str], bool]) -> str:
    """Wait until ``leads`` is true for one of the addresses, and return that address."""
    found: list[str] = []

    def find_leader() -> bool:
        for address in addresses:
            try:
                if leads(address):
                    found.append(address)
                    return True
            except OSError:
                continue
        return False

    eventually(find_leader, READY_WITHIN_S, f"a leader among {', '.join(addresses)}")
    return found[0]


def ask(address: str, question: bytes) -> str:
    """Send one request to a server and return its response."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), 2) as connection:
        connection.sendall(question)
        return connection.recv(4096).decode()


@contextmanager
def tenure(directory: Path, durability: str, checkout: Path | None = None) -> Iterator[Leader]:
    with running_group(durability=durability, checkout=checkout) as group:
        yield group.leader


@contextmanager
def tenure_with_secret(directory: Path, checkout: Path | None = None) -> Iterator[Leader]:
    """Run a Raft group as in production, where the secret encrypts every connection."""
    (directory / "secret").write_text(SECRET)
    options = ["--durability", "fsync", "--log-level", "info", "--secret-file", str(directory / "secret")]
    group = NodeGroup(directory, 3, options, secret=SECRET)
    for node in group.nodes:
        node.environ = environ_for(checkout)
    with group:
        yield lambda: group.leader().address


@contextmanager
def pysyncobj(directory: Path, system: str) -> Iterator[Leader]:
    with with_pysyncobj.running_nodes(system) as members:
        yield lambda: members


@contextmanager
def no_server(directory: Path) -> Iterator[Leader]:
    """For a system that runs inside the process that measures it."""
    yield lambda: ""


def start_redis(stack: ExitStack, directory: Path, *options: str) -> str:
    program, (port,) = install.from_conda("redis-server", "redis-server"), free_ports(1)
    directory.mkdir(exist_ok=True)
    start(
        stack,
        [program, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", str(directory), *options],
        directory / "log",
    )
    return find([f"127.0.0.1:{port}"], lambda address: "PONG" in ask(address, b"PING\r\n"))


@contextmanager
def redis(directory: Path, options: Sequence[str] = ()) -> Iterator[Leader]:
    with ExitStack() as stack:
        address = start_redis(stack, directory, *options)
        # Initialize the store as ``tenure init`` does, so that the first lease is granted without a wait.
        prepare(lookup.find(f"redis://{address}"), READY_WITHIN_S)
        yield lambda: address


@contextmanager
def durable_redis(directory: Path) -> Iterator[Leader]:
    """Run a primary and a replica that both sync every write to disk."""
    options = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0")
    with ExitStack() as stack:
        primary = start_redis(stack, directory, *options)
        start_redis(stack, directory / "replica", *options, "--replicaof", *primary.split(":"))
        yield partial(find, [primary], lambda address: "state=online" in ask(address, b"INFO replication\r\n"))


@contextmanager
def postgresql(directory: Path) -> Iterator[Leader]:
    import psycopg

    (port,) = free_ports(1)
    with ExitStack() as stack:
        try:
            stack.enter_context(running_postgres(port))
        except pytest.skip.Exception as reason:
            raise install.CannotInstall(f"{reason}; install it, or use --only to skip it") from None
        with psycopg.connect(url("postgresql", f"127.0.0.1:{port}")) as connection:
            connection.execute(ROW_TABLE)
        yield lambda: f"127.0.0.1:{port}"


@contextmanager
def etcd(directory: Path, extra_options: Sequence[str] = ()) -> Iterator[Leader]:
    program = install.etcd()
    ports = free_ports(6)
    clients, peers = ([f"127.0.0.1:{port}" for port in some] for some in (ports[:3], ports[3:]))
    cluster = ",".join(f"n{i}=http://{peer}" for i, peer in enumerate(peers))

    def leads(address: str) -> bool:
        request = urllib.request.Request(f"http://{address}/v3/maintenance/status", b"{}")
        with urllib.request.urlopen(request, timeout=2) as reply:
            status = json.load(reply)
        return bool(status.get("leader") == status["header"]["member_id"])

    with ExitStack() as stack:
        for i, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            urls = {
                "listen-client": client,
                "advertise-client": client,
                "listen-peer": peer,
                "initial-advertise-peer": peer,
            }
            options = [f"--{name}-urls=http://{address}" for name, address in urls.items()]
            options += [
                f"--name=n{i}",
                f"--data-dir={directory}/n{i}",
                f"--initial-cluster={cluster}",
                # The default logger of etcd 3.4 ignores the level.
                "--logger=zap",
                "--log-level=error",
            ]
            start(stack, [program, *options, *extra_options], directory / "log")
        yield partial(find, clients, leads)


@contextmanager
def zookeeper(directory: Path) -> Iterator[Leader]:
    command = install.zookeeper()
    ports = free_ports(9)
    members = [f"server.{i}=127.0.0.1:{ports[3 + i]}:{ports[6 + i]}" for i in range(3)]
    with ExitStack() as stack:
        for i in range(3):
            data = directory / f"n{i}"
            data.mkdir()
            (data / "myid").write_text(f"{i}\n")
            # A session must last at least two ticks, and the benchmark's leases last 3 s.
            lines = ["tickTime=500", "initLimit=40", "syncLimit=20", f"dataDir={data}", f"clientPort={ports[i]}"]
            lines += [
                "clientPortAddress=127.0.0.1",
                "maxClientCnxns=0",
                "admin.enableServer=false",
                "4lw.commands.whitelist=srvr",
            ]
            (data / "zoo.cfg").write_text("\n".join([*lines, *members]) + "\n")
            start(stack, [*command, str(data / "zoo.cfg")], directory / "log")
        yield partial(
            find, [f"127.0.0.1:{port}" for port in ports[:3]], lambda address: "Mode: leader" in ask(address, b"srvr")
        )


SYSTEMS: dict[str, Callable[..., AbstractContextManager[Leader]]] = {
    "table": no_server,
    "dict": no_server,
    "tenure": partial(tenure, durability="fsync"),
    "tenure-process": partial(tenure, durability="process"),
    "tenure-secret": tenure_with_secret,
    **{system: partial(pysyncobj, system=system) for system in with_pysyncobj.SETTINGS},
    "redis": redis,
    "redis-durable": durable_redis,
    "postgresql": postgresql,
    "etcd": etcd,
    "etcd-process": partial(etcd, extra_options=["--unsafe-no-fsync"]),
    "zookeeper": zookeeper,
}


def version(system: str, leader: Leader) -> str:
    """Return the name and version of a running server."""
    if system == "pysyncobj":
        return f"{system} {metadata.version(system)}"
    if system == "redis":
        found = re.search(r"redis_version:(\S+)", ask(leader(), b"INFO server\r\n"))
    elif system == "postgresql":
        import psycopg

        with psycopg.connect(url(system, leader())) as connection:
            found = re.search(r"([\d.]+)", connection.info.parameter_status("server_version") or "")
    elif system == "zookeeper":
        found = re.search(r"version: ([\d.]+)", ask(leader(), b"srvr"))
    else:
        with urllib.request.urlopen(f"http://{leader()}/version", timeout=2) as reply:
            found = re.search(r'"etcdserver":"([^"]+)', reply.read().decode())
    return f"{system} {found[1] if found else '?'}"

"""Adding and removing real nodes under load keeps the quorum, all leases and increasing tokens (E11)."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tenure
from tenure import connect
from tenure._coordinator import Coordinator
from tests.support import eventually
from tests.support.nodes import READY_WITHIN_S, ROOT, NodeGroup, NodeProcess, free_ports

OPTIONS = ("--durability", "process")


class Load:
    """Holds one lease throughout, and keeps acquiring and releasing another."""

    def __init__(self, endpoints: str) -> None:
        self.coordinator = tenure.connect(endpoints, timeout=READY_WITHIN_S)
        self.tokens: list[int] = []
        self.errors: list[str] = []
        self._stop = threading.Event()
        self.lease = self.coordinator.acquire("held", lease_time=10.0, auto_extend=True)
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                lease = self.coordinator.acquire("job", lease_time=30.0)
                assert lease is not None, "no other client competes for this lease"
                self.tokens.append(lease.token)
                assert lease.release()
            except Exception as error:
                self.errors.append(f"{type(error).__name__}: {error}")
            self._stop.wait(0.005)

    def check(self) -> None:
        """Check that the load is still making progress, without errors or a lost lease."""
        before = len(self.tokens)
        eventually(lambda: len(self.tokens) > before + 5 or self.errors, READY_WITHIN_S, "the load continues")
        assert not self.errors
        assert self.tokens == sorted(set(self.tokens))
        assert self.lease is not None
        self.lease.check()

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        if self.lease is not None:
            self.lease.release()
        self.coordinator.close()


@contextmanager
def operator(group: NodeGroup) -> Iterator[Coordinator]:
    with connect(group.endpoints, timeout=READY_WITHIN_S, role="admin") as coordinator:
        yield coordinator


def start_newcomer(group: NodeGroup, directory: Path) -> NodeProcess:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node = NodeProcess(address, [each.address for each in group.nodes], directory, OPTIONS)
    node.start()
    return node


def grow(group: NodeGroup, directory: Path) -> NodeProcess:
    node = start_newcomer(group, directory)
    with operator(group) as coordinator:
        coordinator.members.add(node.address)
    group.nodes.append(node)
    return node


def wait_for_voters(group: NodeGroup) -> None:
    """Wait until exactly the group's nodes are voting members. A new Raft leader needs their replies to know that."""
    with operator(group) as coordinator:

        def counted() -> list[str]:
            return [member.node_id for member in coordinator.members.list() if member.voter]

        eventually(lambda: counted() == addresses(group), READY_WITHIN_S, "exactly these nodes are voters")


def addresses(group: NodeGroup) -> list[str]:
    return sorted(node.address for node in group.nodes)


@pytest.mark.shows("E11")
def test_grow_from_one_to_five_lose_one_and_remove_it(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, 1, OPTIONS) as group:
        with Load(group.endpoints) as load:
            for size in (2, 3, 4, 5):
                grow(group, tmp_path)
                wait_for_voters(group)
                assert len(group.nodes) == size
                load.check()
            dead = group.leader()
            dead.kill()
            group.wait_ready()
            with operator(group) as coordinator:
                coordinator.members.remove(dead.address)
            group.nodes.remove(dead)
            wait_for_voters(group)
            load.check()
            # When the removed node restarts with its data, it learns of its removal and stops.
            dead.start()
            eventually(lambda: not dead.alive, READY_WITHIN_S, "the removed node stops")
            assert "was removed from its Raft group" in dead.log()
            dead.kill()
            load.check()
        # Restart all nodes with their original --peers. The members in the log must take precedence.
        for node in group.nodes:
            node.kill()
        group.start()
        wait_for_voters(group)


@pytest.mark.shows("E11")
def test_all_nodes_are_replaced_one_by_one(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, 3, OPTIONS) as group, Load(group.endpoints) as load:
        for old in list(group.nodes):
            grow(group, tmp_path)
            with operator(group) as coordinator:
                coordinator.members.remove(old.address)
            group.nodes.remove(old)
            eventually(lambda old=old: not old.alive, READY_WITHIN_S, "the removed node stops")  # type: ignore[misc]
            assert f"node {old.address} was removed from its Raft group" in old.log()
            old.kill()
            wait_for_voters(group)
            load.check()
        # The client was configured with none of the current nodes' addresses.
        leader = group.leader()
        leader.kill()
        load.check()


def run(group: NodeGroup, *args: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "cluster", *args, "--connect", group.endpoints]
    return subprocess.run(command, capture_output=True, text=True, timeout=90, cwd=ROOT, check=False)


def test_the_command_line_adds_removes_and_transfers(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, 1, OPTIONS) as group:
        first = group.nodes[0].address
        newcomer = start_newcomer(group, tmp_path)
        try:
            done = run(group, "members", "add", newcomer.address)
            assert (done.returncode, done.stderr) == (0, "")
            assert f"{newcomer.address} was added" in done.stdout
            done = run(group, "members", "list", "--json")
            members = json.loads(done.stdout)["members"]
            assert sorted(member["node_id"] for member in members) == sorted((first, newcomer.address))
            assert all(member["voter"] and member["connected"] for member in members)
            heading, *_ = (line.split() for line in run(group, "members", "list").stdout.splitlines() if line)
            assert heading == ["member", "role", "votes", "connected", "match", "lag"]
            done = run(group, "members", "add", first)
            assert done.returncode == 2
            assert f"{first} is already a member" in done.stderr
            done = run(group, "transfer", newcomer.address, "--json")
            assert json.loads(done.stdout) == {"leader": newcomer.address}
            done = run(group, "members", "remove", newcomer.address)
            assert (done.returncode, done.stderr) == (0, "")
            assert "votes" in done.stdout
            eventually(lambda: not newcomer.alive, READY_WITHIN_S, "the removed node stops")
            done = run(group, "members", "remove", first)
            assert done.returncode == 2
            assert f"members remove {first}: {first} is the last member; a Raft group cannot be empty" in done.stderr
            assert run(group, "transfer").returncode == 2
            group.nodes[0].stop()
            offline = ["recover", "--listen", first, "--single", "--data-dir", str(group.nodes[0].data_dir), "--json"]
            done = subprocess.run(
                [sys.executable, "-m", "cluster", *offline],
                capture_output=True,
                text=True,
                timeout=90,
                cwd=ROOT,
                check=False,
            )
            assert (done.returncode, done.stderr) == (0, ""), (
                "membership entries must not be applied as lease table commands"
            )
        finally:
            newcomer.kill()


def test_changes_require_the_admin_role_and_a_valid_address(tmp_path: Path) -> None:
    with NodeGroup(tmp_path, 1, OPTIONS) as group:
        with tenure.connect(group.endpoints, timeout=READY_WITHIN_S) as coordinator:
            for ask in (coordinator.members.add, coordinator.members.remove, coordinator.transfer_leadership):
                with pytest.raises(tenure.UsageError, match="admin role"):
                    ask("127.0.0.1:1")
            with pytest.raises(tenure.UsageError, match="has no port"):
                coordinator.members.add("nonsense")
        with operator(group) as coordinator, pytest.raises(tenure.UsageError, match=r"127\.0\.0\.1:1 is not a member"):
            coordinator.members.remove("127.0.0.1:1")


@pytest.mark.shows("I1")
def test_wiped_bootstrap_node_does_not_start_a_second_group(tmp_path: Path) -> None:
    """The first node is restarted with its original --single option after losing its data."""
    with NodeGroup(tmp_path, 1, OPTIONS) as group:
        for _ in range(2):
            grow(group, tmp_path)
        wait_for_voters(group)
        first = group.nodes[0]
        first.kill()
        shutil.rmtree(first.data_dir)
        group.wait_ready()
        for what in ("the node exits when the others contact it", "the node refuses to start again"):
            before = first.log().count("its original group is still running")
            first.start()
            eventually(lambda: not first.alive, READY_WITHIN_S, what)
            assert first.log().count("its original group is still running") > before
        # With an empty directory and the other nodes as its peers, it rejoins the group.
        shutil.rmtree(first.data_dir)
        first.peers = tuple(addresses(group))
        first.start()
        wait_for_voters(group)

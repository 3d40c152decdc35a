"""The lease of a killed holder is freed without waiting for it to expire, but only after its children have exited."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

import tenure
from tests.cli.support_cli import environ, start
from tests.stores.support_servers import Postgres, Redis
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

pytestmark = [
    # A witness waits for every daemon without its marker that started after the holder, such as another test's server.
    pytest.mark.alone,
    pytest.mark.skipif(sys.platform != "linux", reason="other systems wait for the lease to expire"),
]

HOLDER = "tests.core.program_killed_holder"
LEFT = {
    "a forked worker": "forked",
    "a command that inherits nothing": "command",
    "a spawned worker": "spawned",
    "a daemon": "daemon",
}
CONTAINER = ("unshare", "--pid", "--fork", "--mount-proc")
EXITS = """
import os, sys, tenure
c = tenure.connect(sys.argv[1])
lease = c.acquire(sys.argv[2], lease_time=60, free_early=eval(sys.argv[3]))
os._exit(lease is None)
"""


class Backend(NamedTuple):
    """A backend under test. ``endpoints`` holds the addresses of a Raft group or the URL of a store."""

    endpoints: str


@pytest.fixture(scope="module", params=["raft", "postgresql", "redis"])
def group(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Backend]:
    if request.param == "raft":
        with NodeGroup(tmp_path_factory.mktemp("group")) as group:
            yield Backend(group.endpoints)
    else:
        with (Postgres if request.param == "postgresql" else Redis)().running() as server:
            yield Backend(f"{server.url}?grace=0")


@pytest.fixture(scope="module")
def coordinator(group: Backend) -> Iterator[tenure.Coordinator]:
    with tenure.connect(group.endpoints) as coordinator:
        # A process becomes a witness with its first call.
        assert coordinator.ready()
        yield coordinator


class Holder:
    """A process that holds ``job``. ``left`` is the process id of its child, or 0 if it has none."""

    left = 0

    def __init__(self, endpoints: str, starts: str = "nothing", *more: str) -> None:
        command = [sys.executable, "-m", HOLDER, endpoints, starts, *more]
        self.process = subprocess.Popen(
            command, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def wait(self) -> None:
        assert self.process.stdout is not None
        self.pid, self.left = map(int, self.process.stdout.readline().split())

    def next(self, starts: str) -> None:
        """Fork the next holder and wait until it has acquired the lease."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{starts}\n")
        self.process.stdin.flush()
        self.wait()

    def close(self) -> None:
        if self.left and runs(self.left):
            os.kill(self.left, signal.SIGKILL)
        self.process.kill()
        self.process.communicate()


def needs_root(program: str) -> None:
    if os.geteuid() != 0 or shutil.which(program) is None:
        pytest.skip(f"requires root and {program}")


def runs(process: int) -> bool:
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


def next_grant(coordinator: tenure.Coordinator, holder: Holder) -> float:
    """Kill the holder and then its child, and return the seconds until the lease is granted again.

    The wait is shorter than the lease, so it only succeeds if the lease is freed early.
    """
    killed_at = time.monotonic()
    os.kill(holder.pid, signal.SIGKILL)
    if holder.left:
        assert coordinator.acquire("job", wait_time=0.5) is None, "the holder's child is still running"
        os.kill(holder.left, signal.SIGKILL)
    lease = coordinator.acquire("job", wait_time=30.0)
    took_s = time.monotonic() - killed_at
    assert lease is not None
    lease.release()
    return took_s


@pytest.mark.shows("I8")
@pytest.mark.parametrize("renewed", [(), ("renewed",)], ids=["plain", "renewed"])
def test_lease_of_a_killed_process_is_freed_immediately(
    group: Backend, coordinator: tenure.Coordinator, renewed: tuple[str, ...]
) -> None:
    holder = Holder(group.endpoints, "nothing", *renewed)
    try:
        holder.wait()
        next_grant(coordinator, holder)
        period = coordinator.lease_history("job")[1]
        assert (period.end, period.reason) == ("released", "process_ended")
    finally:
        holder.close()


@pytest.mark.shows("I8")
@pytest.mark.parametrize("left", LEFT)
def test_lease_is_kept_while_a_child_of_the_holder_runs(
    group: Backend, coordinator: tenure.Coordinator, left: str
) -> None:
    holder = Holder(group.endpoints, LEFT[left])
    try:
        holder.wait()
        assert runs(holder.left)
        next_grant(coordinator, holder)
    finally:
        holder.close()


@pytest.mark.shows("J4")
@pytest.mark.parametrize("left", ["unmarked", "su", "runuser"])
@pytest.mark.usefixtures("adopt_orphans")
def test_child_without_the_marker_keeps_the_lease_held(
    group: Backend, coordinator: tenure.Coordinator, left: str
) -> None:
    if left != "unmarked":
        needs_root(left)
    holder = Holder(group.endpoints, left)
    try:
        holder.wait()
        assert runs(holder.left)
        next_grant(coordinator, holder)
    finally:
        holder.close()


@pytest.mark.shows("J4")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "terminated"])
@pytest.mark.usefixtures("adopt_orphans")
def test_lock_keeps_its_lease_while_the_child_of_su_runs(
    group: Backend, coordinator: tenure.Coordinator, tmp_path: Path, number: int
) -> None:
    needs_root("su")
    command = ["su", "nobody", "-s", "/bin/sh", "-c", "trap '' TERM; echo $$; exec sleep 1.5"]
    with start(
        ["lock", "job", "--connect", group.endpoints, "--lease-time", "4", "--grace", "0.1", "--", *command], tmp_path
    ) as lock:
        assert lock.stdout is not None
        child = int(lock.stdout.readline())
        lock.send_signal(number)
        lease = coordinator.acquire("job", wait_time=30.0)
        assert lease is not None
        with lease:
            assert not runs(child)


@pytest.mark.shows("J9")
def test_container_and_host_use_separate_witnesses(tmp_path: Path) -> None:
    needs_root("unshare")
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system does not allow namespaces")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    program = (
        "import sys, tenure; coordinator = tenure.join(sys.argv[1], single=True, ephemeral=True); "
        "print(flush=True); input()"
    )
    with subprocess.Popen(
        [*CONTAINER, sys.executable, "-c", program, address], env=environ(), stdin=-1, stdout=-1
    ) as node:
        assert node.stdout is not None
        node.stdout.readline()
        with tenure.connect(address) as client:
            place = f"@tenure-{client.status().cluster_id}"
            eventually(
                lambda: (
                    len({word for word in Path("/proc/net/unix").read_text().split() if word.startswith(place)}) == 2
                )
            )
        node.communicate(b"\n")


def test_lease_of_a_holder_in_a_container_is_not_freed_early(group: Backend, coordinator: tenure.Coordinator) -> None:
    """A witness outside the container cannot see what the holder has left running inside."""
    needs_root("unshare")
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system does not allow namespaces")
    subprocess.run(
        [*CONTAINER, sys.executable, "-c", EXITS, group.endpoints, "contained", "True"], env=environ(), check=True
    )
    assert coordinator.acquire("contained", wait_time=0.5) is None


def test_only_leases_with_free_early_are_released_and_min_lease_time_holds(
    group: Backend, coordinator: tenure.Coordinator
) -> None:
    program = EXITS.replace("os._exit", "c.acquire('early'); c.acquire('minimum', min_lease_time=30); os._exit")
    with subprocess.Popen([sys.executable, "-c", program, group.endpoints, "late", "False"], env=environ()) as holder:
        # Do not reap the holder yet, because a busy witness can only accept a connection from a process that still
        # exists.
        os.waitid(os.P_PID, holder.pid, os.WEXITED | os.WNOWAIT)
        eventually(
            lambda: (
                [each.name for each in coordinator.leases() if each.name in ("early", "late", "minimum")] == ["late"]
            ),
            30,
        )
    assert holder.returncode == 0
    assert coordinator.acquire("minimum") is None


@pytest.mark.shows("I8")
def test_a_broken_connection_frees_nothing(group: Backend, coordinator: tenure.Coordinator) -> None:
    holder = Holder(group.endpoints, "cut")
    try:
        holder.wait()
        assert coordinator.acquire("job", wait_time=2.0) is None
        # This only succeeds if the holder has reconnected to the witness.
        next_grant(coordinator, holder)
    finally:
        holder.close()


def test_lease_is_not_freed_early_with_the_witness_disabled(
    group: Backend, coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TENURE_WITNESS", "0")
    holder = Holder(group.endpoints)
    try:
        holder.wait()
        holder.close()
        assert coordinator.acquire("job", wait_time=1.0) is None
    finally:
        with tenure.connect(group.endpoints, role="admin") as admin:
            admin.revoke("job", force=True)


def test_killed_lock_frees_its_lease_after_its_command_exits(
    group: Backend, coordinator: tenure.Coordinator, tmp_path: Path
) -> None:
    command = ["sh", "-c", "echo $$ > pid; trap '' TERM; while :; do sleep 0.05; done"]
    lock = start(
        ["lock", "job", "--connect", group.endpoints, "--lease-time", "60", "--grace", "0.5", "--", *command], tmp_path
    )
    try:
        eventually(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text().strip() != "", 60)
        lock.kill()
        lease = coordinator.acquire("job", wait_time=30.0)
        assert lease is not None
        assert not runs(int((tmp_path / "pid").read_text()))
        lease.release()
    finally:
        lock.kill()
        lock.communicate()


WORKER = """
import sys, tenure
directory, own, peers = sys.argv[2:]
coordinator = eval(sys.argv[1])
print("ready", flush=True)
sys.stdin.readline()
lease = coordinator.acquire("job", lease_time=60.0, wait_time=30.0)
print(lease.token, flush=True)
sys.stdin.readline()
"""
OPENED = {
    "one node for all": ("tenure.join(peers.split(',')[0], single=True, data_dir=directory + '/data')"),
    "a node each": "tenure.join(own, peers)",
}


@pytest.mark.parametrize("opened", OPENED)
def test_lease_of_a_killed_worker_with_a_node_is_freed(tmp_path: Path, opened: str) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", WORKER, OPENED[opened], str(tmp_path), address, ",".join(addresses)],
            cwd=tmp_path, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )
        for address in addresses
    ]  # fmt: skip

    def read_line(worker: subprocess.Popen[str]) -> str:
        assert worker.stdout is not None
        return worker.stdout.readline()

    def go(worker: subprocess.Popen[str]) -> None:
        assert worker.stdin is not None
        worker.stdin.write("go\n")
        worker.stdin.flush()

    try:
        assert [read_line(worker) for worker in workers] == ["ready\n"] * 3
        # If the workers share a node, make the one that runs the node the holder.
        node = int((tmp_path / "socket.lock").read_text()) if (tmp_path / "socket.lock").exists() else workers[0].pid
        holder = next(worker for worker in workers if worker.pid == node)
        other = next(worker for worker in workers if worker is not holder)
        go(holder)
        first = int(read_line(holder))
        holder.kill()
        go(other)
        assert int(read_line(other)) > first
    finally:
        for worker in workers:
            worker.kill()
            worker.communicate()

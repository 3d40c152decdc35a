"""Tests the detection of dead processes, including on systems that forbid it.

The end-to-end tests are in ``tests/cluster``.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.operations import BOOT_KEY_PREFIX
from tenure.runtime import processes
from tests.cli.support_cli import environ
from tests.cluster.client.fake_cluster import LOST_REQUEST
from tests.cluster.client.support import World, simulate
from tests.cluster.net.support import run
from tests.support.nodes import NodeGroup
from tests.support.unprivileged import run_unprivileged

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems leave it to time")

FAMILY = """
import os, subprocess, sys
from tenure.runtime.processes import find_running_descendant, origin_of, own_mark
from tenure.testing import eventually
mark = own_mark()
def start(code):
    return subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
child = start("from tenure.runtime.processes import own_mark; print(own_mark(), flush=True); input()")
childs = int(child.stdout.readline())
origin = origin_of(child.pid)
assert find_running_descendant(childs, origin) == child.pid, "its parent is not its child"
child.communicate("")
# An unrelated process that init has just adopted also counts, until it exits.
eventually(lambda: find_running_descendant(childs, origin) is None, 20.0)
assert find_running_descendant(mark, origin_of(os.getpid())) == os.getpid()
"""
LATE = """
import subprocess
child = subprocess.Popen(["sleep", "60"])
from tenure.runtime.processes import own_mark
assert own_mark() == 0
child.kill()
"""
ALONE = """
import resource, subprocess, tenure
coordinator = tenure.connect("127.0.0.1:1", wait=False)
child = subprocess.Popen(["sleep", "60"])
from tenure.runtime.processes import own_mark
try:
    assert resource.prlimit(child.pid, resource.RLIMIT_RTTIME)[0] == own_mark() != 0, "the child was not marked"
finally:
    child.kill()
"""
FALSE_REPORTER = """
import select, socket, sys
from tenure.runtime.processes import _MESSAGE, own_mark
from tests.support.unprivileged import drop_privileges
cluster, client, user = sys.argv[1:]
claim = _MESSAGE.pack(bytes.fromhex(client), own_mark())
if user == "another":
    drop_privileges()
with open("/proc/net/unix") as file:
    places = {line.split()[-1][1:] for line in file if f"@tenure-{cluster}" in line}
met = [socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in places]
for connection, place in zip(met, places):
    connection.connect("\\0" + place)
    try:
        connection.send(claim)
        select.select([connection], [], [], 10)
    except OSError:
        pass
print(len(met))
"""
RUNNING_AWAY = """
import os, resource, select, sys, time
from tenure.runtime.processes import find_running_descendant, origin_of, own_mark
stop, going_on = os.pipe()
answer, question = os.pipe()
if not (first := os.fork()):
    os.close(going_on)
    os.write(question, str(own_mark()).encode())
    if sys.argv[1:]:
        resource.setrlimit(resource.RLIMIT_RTTIME, (-1, -1))
    while not select.select([stop], [], [], 0.001)[0]:
        if os.fork():
            os._exit(0)
    os._exit(0)
mark = int(os.read(answer, 100))
origin = origin_of(first)
until = time.monotonic() + 1
while time.monotonic() < until:
    assert find_running_descendant(mark, origin), "each process starts the next one and ends"
"""
REFUSING = """
import socket, sys, time
listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
listener.bind("\\0" + sys.argv[1])
listener.listen()
print(flush=True)
listener.accept()[0].close()
began = time.monotonic()
for _ in range(4):
    listener.accept()[0].close()
print(time.monotonic() - began)
"""
CROWDED = """
import asyncio, os, resource, subprocess, sys
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.processes import ProcessMonitor, socket_name
CROWD = '''
import socket, sys
crowd = [socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(100)]
for one in crowd:
    one.connect(chr(0) + sys.argv[1])
crowd[-1].recv(1)
print(flush=True)
sys.stdin.read()
'''
async def main():
    place = f"tenure-crowd-{os.getpid()}"
    ProcessMonitor(RealEnv(asyncio.get_running_loop()), place, print)
    command = [sys.executable, "-c", CROWD, socket_name(place)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as crowd:
        resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
        await asyncio.to_thread(crowd.stdout.readline)
        assert len(os.listdir("/proc/self/fd")) < 64
asyncio.run(main())
"""
NEWCOMER = """
import socket, sys
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as met:
    met.connect("\\0" + sys.argv[1])
    met.settimeout(0.3)
    try:
        while True:
            print(met.recv(100)[:16].decode())
    except TimeoutError:
        pass
"""


@pytest.mark.shows("I8")
@pytest.mark.parametrize(
    "program",
    [FAMILY, LATE, ALONE, RUNNING_AWAY],
    ids=["descendants", "older child", "child started before connecting", "repeatedly forking child"],
)
def test_child_processes_inherit_mark(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], env=environ(), check=True, timeout=60)


@pytest.mark.shows("J4")
@pytest.mark.usefixtures("adopt_orphans")
def test_unmarked_descendants_are_still_detected() -> None:
    subprocess.run([sys.executable, "-c", RUNNING_AWAY, "unmarked"], env=environ(), check=True, timeout=60)


@pytest.mark.shows("J9")
def test_refused_process_retries_with_backoff() -> None:
    place = f"tenure-refuses-{os.getpid()}"

    async def work(env: RealEnv) -> None:
        neighbours = processes.ProcessMonitor(env, place, lambda clients: None)
        took_s = float(await asyncio.to_thread(read))
        neighbours.close()
        assert took_s > 0.5

    with subprocess.Popen(
        [sys.executable, "-c", REFUSING, processes.socket_name(place)], stdout=subprocess.PIPE
    ) as refusing:
        assert refusing.stdout is not None
        read = refusing.stdout.readline
        read()
        run(work)


@pytest.mark.quick
@pytest.mark.parametrize(("polls", "warnings"), [(2, 0), (30, 1)])
def test_delayed_takeover_is_logged_once_unless_it_is_brief(
    polls: int, warnings: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", processes.logger.name)
    running, died = [None, *[77] * polls], list[object]()
    monkeypatch.setattr(processes, "find_running_descendant", lambda mark, origin: running.pop())
    env = SimpleNamespace(
        call_later=lambda delay, call, *args: call(*args), on_work_thread=lambda work, then: then(work())
    )
    witness: Any = object.__new__(processes.ProcessMonitor)
    witness._env, witness._closed, witness._on_death = env, False, died.append
    witness._check_descendants(SimpleNamespace(process=76, mark=1, origin=None, clients=[b"a"]), processes._RETRY_S)
    assert died == [[b"a"]]
    logged = [(each.levelname, each.getMessage()) for each in caplog.records if each.name == processes.logger.name]
    assert [(level, text.partition(" hint=")[0]) for level, text in logged] == [
        ("INFO", "witness.waiting process=76 running=77")
    ] * warnings


@pytest.mark.shows("J9")
def test_many_watchers_do_not_exhaust_file_descriptors() -> None:
    subprocess.run([sys.executable, "-c", CROWDED], env=environ(), check=True, timeout=60)


@pytest.mark.shows("J11")
@pytest.mark.parametrize(
    ("text", "on"), [("0", False), ("false", False), ("No", False), (" OFF\r", False), ("yes", True), ("", True)]
)
def test_witness_variable_accepts_boolean_values(monkeypatch: pytest.MonkeyPatch, text: str, on: bool) -> None:
    monkeypatch.setenv("TENURE_WITNESS", text)
    assert processes.can_monitor() == on


@pytest.mark.shows("J11")
def test_witness_variable_rejects_unknown_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_WITNESS", "never")
    with pytest.raises(tenure.UsageError, match="TENURE_WITNESS must be a boolean, got 'never'"):
        tenure.connect("127.0.0.1:1", wait=False)


def test_client_works_when_witness_socket_is_forbidden(
    tenure_group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise PermissionError("Operation not permitted")

    monkeypatch.setattr(
        processes, "socket", SimpleNamespace(socket=refuse, AF_UNIX=0, SOCK_SEQPACKET=0, SOCK_NONBLOCK=0)
    )
    with tenure.connect(tenure_group.endpoints) as coordinator:
        lease = coordinator.acquire("alone")
        assert lease is not None
        assert lease.release()


@pytest.mark.shows("I8")
@pytest.mark.parametrize("user", ["another", "the same"])
def test_death_reports_are_accepted_only_from_same_user(tenure_group: NodeGroup, user: str) -> None:
    if user == "another" and os.geteuid() != 0:
        pytest.skip("only the superuser can become another user")
    with tenure.connect(tenure_group.endpoints) as holder, tenure.connect(tenure_group.endpoints) as other:
        lease = holder.acquire("job", lease_time=60.0)
        assert lease is not None
        cluster = holder.status().cluster_id
        assert run_unprivileged(FALSE_REPORTER, cluster, raft_of(holder)._id.hex(), user) != "0\n"
        taken = other.acquire("job", wait_time=2.0 if user == "another" else 30.0)
        assert (taken is None) == (user == "another")
        if taken is None:
            assert lease.release()
        else:
            taken.release()


def test_process_exit_is_detected_without_pidfd_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert not processes._has_ended(child.pid)
    with pytest.raises(ProcessLookupError):
        processes.open_process(child.pid)


def test_earlier_sibling_is_not_mistaken_for_descendant() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as sibling:
        origin = processes.origin_of(sibling.pid)
        assert origin._replace(process=sibling.pid + 1).started_after(sibling.pid, origin.started)
        assert not origin._replace(process=sibling.pid - 1).started_after(sibling.pid, origin.started)
        assert not origin._replace(process=sibling.pid + 30_000).started_after(sibling.pid, origin.started)


def test_closed_clients_are_not_announced_to_new_watchers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "_EXIT_WAIT_S", 0.01)
    monkeypatch.setattr(processes, "own_mark", lambda: 1)

    async def work(env: RealEnv) -> None:
        place = f"tenure-test-{os.getpid()}"

        def opened(client_id: bytes) -> processes.ProcessMonitor:
            made = processes.ProcessMonitor(env, place, lambda clients: None)
            made.register(client_id.ljust(16))
            return made

        async def notified(*expected: bytes) -> None:
            command = [sys.executable, "-c", NEWCOMER, processes.socket_name(place)]
            while {*(await asyncio.to_thread(subprocess.check_output, command)).split()} != set(expected):
                pass

        first, second, third = map(opened, (b"first", b"second", b"third"))
        await notified(b"first", b"second", b"third")
        second.close()
        await notified(b"first", b"third")
        first.close()
        await notified(b"third")
        third.close()

    run(work)


def test_detection_works_with_high_descriptor_numbers() -> None:
    many = "import os\nfrom tenure.cluster.platform.sockets import allow_descriptors\nallow_descriptors(2000)\n"
    many += "files = [os.dup(1) for _ in range(1100)]\n"
    done = subprocess.run(
        [sys.executable, "-c", many + FAMILY], env=environ(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("seed", range(8))
def test_witness_skips_dead_node_without_backoff(seed: int) -> None:
    async def scenario(world: World) -> None:
        await world.advance(60)
        world.cluster.always(Op.NODE_ENDED, LOST_REQUEST)
        world.cluster.kill(world.cluster.leader)
        raft_of(world.coordinator).witness._report([BOOT_KEY_PREFIX.ljust(16, b"k")])
        assert await world.until(lambda: world.cluster.of(Op.NODE_ENDED)) < 0.05

    simulate(scenario, seed=seed, leaks=False)

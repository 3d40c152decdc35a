"""Checks that a node survives running out of file descriptors, and still serves authenticated clients (E14)."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

_SHORTAGE = """
import asyncio, logging, os, resource, socket, sys

from tenure.runtime.address import Address
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.env import new_loop
from tenure.cluster.net import open_client, pending_handshakes
from tenure.cluster.platform.sockets import RESERVED_DESCRIPTORS
from tests.cluster.net.support import SECRET, Node, addresses, client, until

logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(message)s")
logged = []
logging.root.handlers[0].addFilter(lambda record: logged.append(record.getMessage().split()[0]) or True)
# Do not evict unauthenticated connections in this test.
pending_handshakes.GRACE_S = 1000.0
pending_handshakes.HANDSHAKE_TIMEOUT_S = 1000.0

async def main(env):
    (name,) = addresses(1)
    node = Node(env, name)
    await node.net.start()
    at = Address.parse(name)
    # uvloop opens a descriptor of its own along with its first connection. That must not happen during the shortage.
    ours, theirs = socket.socketpair()
    first, _ = await asyncio.get_running_loop().connect_accepted_socket(asyncio.Protocol, ours)
    # Create the client sockets first, because they share the descriptor limit with the node.
    callers = [socket.socket() for _ in range(30)]
    used = len(os.listdir("/dev/fd"))
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = used + 5 * RESERVED_DESCRIPTORS
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    spare = []
    try:
        while True:
            spare.append(os.dup(0))
    except OSError:
        pass
    for descriptor in spare[-3 - RESERVED_DESCRIPTORS:]:
        os.close(descriptor)
    for caller in callers:
        caller.setblocking(False)
        caller.connect_ex((at.host, at.port))
    await until(lambda: len(node.net._pending_handshakes) == 3, "three are let in")
    # The listener may end its time slice right after the third, and notices the shortage only at the fourth.
    await until(lambda: logged.count("listener.paused"), "the listener pauses")
    print("WAITING", len(node.net._pending_handshakes), flush=True)
    # The node must still have descriptors for its own needs, such as the next journal file.
    files = [os.open("/dev/null", os.O_RDONLY) for _ in range(RESERVED_DESCRIPTORS // 2)]
    for descriptor in files:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit + 200, hard))
    await until(lambda: len(node.net._pending_handshakes) == 30, "all who waited are let in afterwards")
    connection, _ = await open_client(env, at, client(), [SECRET], 30.0)
    data = []
    connection.on_data = data.append
    connection.write(b"back")
    await until(lambda: data == [b"back"], "served again")
    print("SERVED", flush=True)
    for opened in (connection, first, theirs, *callers):
        opened.close()
    await node.stop()

loop = new_loop() if sys.argv[1] == "fast" else asyncio.new_event_loop()
loop.run_until_complete(main(RealEnv(loop)))
loop.close()
"""


def _run_short(program: str, argument: str) -> str:
    """Run the program in a subprocess, because the descriptor limit is process-wide, and return its output."""
    root = Path(__file__).resolve().parents[3]
    done = subprocess.run(
        [sys.executable, "-c", program, argument],
        cwd=root,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(root), str(root / "src")])},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("loop", ["fast", "plain"])
@pytest.mark.shows("E14")
def test_listener_resumes_after_descriptor_shortage(loop: str) -> None:
    lines = [line.split()[0] for line in _run_short(_SHORTAGE, loop).splitlines()]
    assert lines.index("listener.paused") < lines.index("listener.resumed") < lines.index("SERVED")
    assert lines.count("listener.paused") == 1, "must be logged once, not on every retry"
    assert lines.count("listener.resumed") == 1


_IDLE_CONNECTION_FLOOD = """
import asyncio, logging, os, resource, socket, sys

from tenure.runtime.address import Address
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.env import new_loop
from tenure.cluster.net import open_client, pending_handshakes
from tenure.cluster.platform.sockets import RESERVED_DESCRIPTORS
from tests.cluster.net.support import SECRET, Node, addresses, client, until

logging.basicConfig(level=logging.DEBUG, stream=sys.stdout, format="%(message)s")
pending_handshakes.HANDSHAKE_TIMEOUT_S = 1000.0

async def main(env):
    (name,) = addresses(1)
    node = Node(env, name)
    await node.net.start()
    at = Address.parse(name)
    silent = [socket.socket() for _ in range(40)]
    for caller in silent:
        caller.setblocking(False)
    spare = [os.dup(0) for _ in range(4)]
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    while os.dup(0) < 1024 - RESERVED_DESCRIPTORS - 8:
        pass
    for caller in silent:
        caller.connect_ex((at.host, at.port))
    await until(lambda: 0 < len(node.net._pending_handshakes) < 20, "there is room for a few only")
    for descriptor in spare:
        os.close(descriptor)
    for number in range(3):
        connection, _ = await open_client(env, at, client(), [SECRET], 30.0)
        data = []
        connection.on_data = data.append
        connection.write(b"me")
        await until(lambda: data == [b"me"], "served despite the idle connections")
        connection.close()
        await until(lambda: len(node.ends) == number + 1, "gone")
    print("SERVED", flush=True)
    for caller in silent:
        caller.close()
    await node.stop()

loop = new_loop() if sys.argv[1] == "fast" else asyncio.new_event_loop()
loop.run_until_complete(main(RealEnv(loop)))
loop.close()
"""


@pytest.mark.parametrize("loop", ["fast", "plain"])
@pytest.mark.shows("E14")
def test_unauthenticated_connections_are_evicted_when_descriptors_run_out(loop: str) -> None:
    """A legitimate client must not have to wait for the idle handshakes to time out."""
    lines = _run_short(_IDLE_CONNECTION_FLOOD, loop).splitlines()
    assert "SERVED" in lines
    assert sum("low on file descriptors" in line for line in lines) >= 10
    assert sum(line.startswith("listener.paused") for line in lines) < 100


_CROWDING = """
import asyncio, os, resource, subprocess, sys

from tenure.runtime.address import Address
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.net import open_client, pending_handshakes
from tests.cluster.net.support import SECRET, Node, addresses, client, until

STRANGER = '''
import socket, sys
held = [socket.create_connection(("127.0.0.1", int(sys.argv[1]))) for _ in range(1000)]
print(flush=True)
sys.stdin.read()
'''
pending_handshakes.HANDSHAKE_TIMEOUT_S = 1000.0

async def main(env):
    (name,) = addresses(1)
    node = Node(env, name)
    await node.net.start()
    at = Address.parse(name)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    while os.dup(0) < int(sys.argv[1]):
        pass
    command = [sys.executable, "-c", STRANGER, str(at.port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
        await asyncio.to_thread(stranger.stdout.readline)
        connection, _ = await open_client(env, at, client(), [SECRET], 30.0)
        print(len(node.net._pending_handshakes), 1024 - len(os.listdir("/dev/fd")))
    connection.close()
    await node.stop()

loop = asyncio.new_event_loop()
loop.run_until_complete(main(RealEnv(loop)))
loop.close()
"""


@pytest.mark.parametrize("in_use", [20, 800])
@pytest.mark.shows("O29")
def test_strangers_get_an_eighth_of_the_descriptors_and_a_client_is_still_served(in_use: int) -> None:
    strangers, free = map(int, _run_short(_CROWDING, str(in_use)).split())
    assert 0 < strangers <= 1024 // 8
    assert free > 1024 - in_use - 1024 // 8 - 16

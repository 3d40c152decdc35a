"""A secret alone gives an encrypted and mutually authenticated group. ``test_interception.py`` has the proxies."""

from __future__ import annotations

import asyncio
import os
import select
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cluster.net import open_client
from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake, Refused
from tenure.cluster.net.self_signed import SelfSignedCertificate, SelfSignedSession
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.jobs import Run
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError, UsageError
from tests.cluster.net.support import SECRET, Node, Raw, addresses, client, is_served, mesh, run, until
from tests.support.certificates import HOST
from tests.support.nodes import ROOT
from tests.support.unprivileged import CANNOT

pytestmark = pytest.mark.shows("G6")

LEASE = "the-name-of-a-lease"
ARGUMENT = "the-argument-of-a-job"


@contextmanager
def tapped(target: str, streams: list[bytearray]) -> Iterator[str]:
    """Yield an address that forwards to ``target``, and record each direction of each connection."""
    at = Address.parse(target)
    server = socket.create_server((HOST, 0))
    others: dict[socket.socket, tuple[socket.socket, bytearray]] = {}
    stopped = threading.Event()

    def accept() -> None:
        near, _ = server.accept()
        try:
            far = socket.create_connection((at.host, at.port))
        except OSError:
            near.close()
            return
        for source, sink in ((near, far), (far, near)):
            others[source] = (sink, stream := bytearray())
            streams.append(stream)

    def forward(source: socket.socket) -> None:
        sink, stream = others[source]
        with suppress(OSError):
            if data := source.recv(1 << 16):
                stream += data
                sink.sendall(data)
                return
        for end in (source, sink):
            del others[end]
            end.close()

    def serve() -> None:
        while not stopped.is_set():
            for ready in select.select([server, *others], [], [], 0.05)[0]:
                if ready is server:
                    accept()
                elif ready in others:
                    forward(ready)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield f"{HOST}:{server.getsockname()[1]}"
    finally:
        stopped.set()
        thread.join()
        for end in (server, *others):
            end.close()


@pytest.mark.parametrize("secret", [SECRET, None], ids=["a secret", "nothing"])
def test_capture_shows_lease_names_and_job_arguments_only_without_a_secret(secret: bytes | None) -> None:
    streams: list[bytearray] = []
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        taps = {address: stack.enter_context(tapped(address, streams)) for address in addresses(3)}
        settings: dict[str, Any] = {"peers": list(taps.values()), "ephemeral": True, "secret": secret}
        settings["drain_timeout"] = 0
        for node in pool.map(lambda each: tenure.join(each, advertise=taps[each], **settings), taps):
            stack.enter_context(node)
        coordinator = stack.enter_context(tenure.connect(list(taps.values()), secret=secret, timeout=30))

        @tenure.job(coordinator, "ship")
        def ship(run: Run, order: str) -> None: ...

        assert coordinator.acquire(LEASE) is not None
        ship.submit("1", ARGUMENT)
    for private in (LEASE, ARGUMENT):
        carriers = sum(private.encode() in stream for stream in streams)
        # The client sends it to the Raft leader, which sends it to a follower.
        assert carriers == 0 if secret else carriers >= 2


@pytest.mark.parametrize(
    ("of_node", "of_client", "error", "logged"),
    [
        (SECRET, b"another long random secret", "different secrets for the role client", "code=secret"),
        (SECRET, None, "requires a secret, and the other side has none", "code=dialer-lacks-secret"),
        (None, SECRET, "requires a secret, and the other side has none", "code=acceptor-lacks-secret"),
    ],
    ids=["wrong", "missing on the client", "missing on the node"],
)
def test_wrong_or_missing_secret_is_explained_on_both_sides(
    of_node: bytes | None, of_client: bytes | None, error: str, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    def node_has_logged() -> bool:
        return any(logged in each.getMessage() for each in caplog.records if each.name.endswith("node_network"))

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=of_node)
        with pytest.raises(AuthenticationError, match=error) as caught:
            await open_client(env, Address.parse(node.address), client(), [of_client] if of_client else [], 30.0)
        assert "configure the same secret" in caught.value.hint
        await until(node_has_logged, "the node logs it too")
        await node.stop()

    run(work)


def test_plaintext_is_refused_before_any_proof_is_sent() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.send(frame(DialerHandshake(client(), [SECRET], bytes(NONCE_BYTES)).start()))
        assert unpack(await raw.frame())[:2] == ["error", "dialer-lacks-secret"]
        assert await raw.read() == b""
        raw.close()
        await node.stop()

    run(work)


def test_dialer_never_falls_back_to_plaintext() -> None:
    received: list[bytes] = []
    ended: list[object] = []

    class Downgrader(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            transport.write(frame(pack(["error", "tls", "try again without TLS"])))

        def data_received(self, data: bytes) -> None:
            received.append(data)

        def connection_lost(self, exc: Exception | None) -> None:
            ended.append(exc)

    async def work(env: RealEnv) -> None:
        server = await asyncio.get_running_loop().create_server(Downgrader, HOST, 0)
        with pytest.raises(AuthenticationError, match="is not a tenure node"):
            await open_client(env, Address(HOST, server.sockets[0].getsockname()[1]), client(), [SECRET], 30.0)
        await until(lambda: ended, "the client hangs up")
        server.close()
        assert [data[:2] for data in received] == [b"\x16\x03"]
        assert b"tenure" not in received[0]

    run(work)


@pytest.mark.parametrize("old_side", ["dialing", "accepting"])
def test_tls_1_2_is_refused(old_side: str) -> None:
    old = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    old.check_hostname = False
    old.verify_mode = ssl.CERT_NONE
    certificate = SelfSignedCertificate(None)
    near = SelfSignedSession(old, HOST) if old_side == "dialing" else SelfSignedSession.dialing(HOST)
    context = old if old_side == "dialing" else certificate._context
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    near.begin()
    with pytest.raises(near.Failure, match="unsupported protocol"):
        certificate.accepting().receive(near.outgoing())


def test_proof_for_one_node_or_without_tls_is_useless_at_another() -> None:
    """The stranger has a connection to the node, and has made a real client answer the node's challenge elsewhere."""

    async def work(env: RealEnv) -> None:
        node, other = await mesh(env, 2)
        elsewhere = Raw(other.address)
        await elsewhere.secure()
        for channel in (elsewhere.session, None):
            raw = Raw(node.address)
            await raw.secure()
            victim = DialerHandshake(client(), [SECRET], bytes(NONCE_BYTES))
            victim.channel = channel
            await raw.send(frame(victim.start()))
            with pytest.raises(Refused, match="different secrets"):
                victim.receive(await raw.frame())
            raw.close()
        elsewhere.close()
        for each in (node, other):
            await each.stop()

    run(work)


@pytest.mark.shows("O28")
def test_stranger_learns_the_members_and_a_proof_but_cannot_reflect_it() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        node.hello = Hello("peer", node.address, b"I" * 16, info={"peers": ["10.0.0.1:7101"]})
        raw = Raw(node.address)
        await raw.secure()
        await raw.send(frame(DialerHandshake(client(), [], bytes(NONCE_BYTES)).start()))
        *_, proof, info, _ = unpack(await raw.frame())
        assert info["peers"] == ["10.0.0.1:7101"]
        assert len(proof) == 32
        await raw.send(frame(pack([proof])))
        assert unpack(await raw.frame())[:2] == ["error", "secret"]
        raw.close()
        await node.stop()

    run(work)


@pytest.mark.shows("O28")
@pytest.mark.parametrize("stolen", ["client", "admin"])
def test_holder_of_a_secret_can_pose_as_a_node_only_to_that_role(stolen: str) -> None:
    secrets = {role: f"the secret of the role {role}".encode() for role in ("peer", "client", "admin")}

    async def work(env: RealEnv) -> None:
        (address,) = addresses(1)
        impostor = Node(env, address, secret=secrets[stolen])
        await impostor.net.start()
        for role, secret in secrets.items():
            opening = open_client(env, Address.parse(address), Hello(role, "10.0.0.1:1", b"I" * 16), [secret], 30.0)
            if role == stolen:
                (await opening)[0].close()
            else:
                with pytest.raises(AuthenticationError, match="different secrets"):
                    await opening
        await impostor.stop()

    run(work)


def test_unix_socket_needs_no_tls(tmp_path: Path) -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        path = Address(path=str(tmp_path / "door"))
        node = Node(env, name, listen=[Address.parse(name), path])
        await node.net.start()
        assert await is_served(env, node)
        connection, _ = await open_client(env, path, client(), [SECRET], 30.0)
        # The port's type hides the socket.
        assert node.clients[-1].plain_socket is not None  # type: ignore[attr-defined]
        connection.close()
        await node.stop()

    run(work)


def test_key_that_reaches_a_disk_is_encrypted_and_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = []
    load = ssl.SSLContext.load_cert_chain

    def record(context: ssl.SSLContext, path: str, password: bytes) -> None:
        loaded.append(Path(path).read_text())
        load(context, path, password=password)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", record)
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    SelfSignedCertificate(str(tmp_path))
    (pem,) = loaded
    assert pem.count("PRIVATE KEY") == pem.count("ENCRYPTED PRIVATE KEY") == 2
    assert not list(tmp_path.iterdir())
    with pytest.raises(UsageError, match="cannot load the key") as caught:
        SelfSignedCertificate(None)
    assert "TMPDIR" in caught.value.hint


# The first node makes Python import everything, because the new user may be unable to read the interpreter's files.
CONFINED = """
import os, subprocess, sys, tempfile
import tenure
from tests.support.unprivileged import CANNOT

address, directory = sys.argv[1:]

def serve(data_dir):
    with (
        tenure.join(address, single=True, secret="s" * 32, data_dir=data_dir),
        tenure.connect(address, secret="s" * 32, timeout=30) as client,
    ):
        print(client.acquire("served") is not None)

serve(f"{directory}/first")
mounts = [line.split()[1] for line in open("/proc/mounts")]
for mount in mounts:
    subprocess.run(["mount", "-o", "remount,bind,ro", mount], capture_output=True)
if subprocess.call("mount -t tmpfs -o mode=777 data /mnt && mount -t tmpfs -o ro none /proc", shell=True):
    sys.exit(CANNOT)
os.setgroups([])
os.setresgid(54321, 54321, 54321)
os.setresuid(54321, 54321, 54321)
assert not any(os.access(each, os.W_OK) for each in ("/tmp", "/var/tmp", "/dev/shm", "."))
tempfile.tempdir = None
serve("/mnt/node")
"""


def test_node_starts_as_an_arbitrary_user_on_a_read_only_file_system_without_proc(tmp_path: Path) -> None:
    if not shutil.which("unshare") or subprocess.run(["unshare", "-m", "true"], check=False).returncode:
        pytest.skip("needs a mount namespace")
    command = ["unshare", "-m", sys.executable, "-B", "-c", CONFINED, *addresses(1), str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode == CANNOT:
        pytest.skip("cannot mount file systems")
    assert done.stdout == "True\nTrue\n", done.stderr


def test_client_never_imports_cryptography() -> None:
    program = """
import sys, tenure
with tenure.connect(sys.argv[1], secret="s" * 32, timeout=30) as client:
    print(client.acquire("served") is not None, "cryptography" in sys.modules)
"""
    (address,) = addresses(1)
    with tenure.join(address, single=True, ephemeral=True, secret="s" * 32):
        assert subprocess.check_output([sys.executable, "-c", program, address], text=True) == "True False\n"

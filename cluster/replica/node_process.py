"""Runs the node of ``join(node_process=True)`` in a child process, which has an interpreter lock of its own.

Parent and child exchange lines of JSON over a socket, which is the child's standard input. Each line is a list that
starts with the kind of message. The first one carries the settings, so that no secret appears on a command line. The
child stops when the socket closes or its parent dies, and ignores the signals that are meant for the application.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import Any, Final

from tenure.cluster.config import NodeConfig
from tenure.cluster.net.discovery import parse_discover, parse_names
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.net.tls import Tls
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.sockets import allow_descriptors
from tenure.cluster.platform.wakeup import Wakeup, sleep
from tenure.cluster.protocol.limits import DESCRIPTORS_WANTED
from tenure.cluster.replica.replica import Replica
from tenure.cluster.replica.replica_files import ProcessRole, ReplicaFiles, decode_error, encode_error
from tenure.cluster.replica.runner import POLL_S
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.env import new_loop
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.forks import release_connection_after_fork
from tenure.runtime.masking import describe
from tenure.runtime.text import program, set_program
from tenure.runtime.threads import SimpleQueue

PARENT_CHECK_S: Final = 0.25
EXIT_TIMEOUT_S: Final = 1.5
"""A child that takes longer than this to stop is killed."""
_PROGRAM: Final = "import sys; sys.path[:] = sys.argv[2:]; from tenure.cluster.replica.node_process import main; main()"


class _Channel(asyncio.Protocol):
    """One end of the socket. ``receive`` gets each message, and ``["closed"]`` at the end."""

    def __init__(self, receive: Callable[..., object]) -> None:
        self._receive = receive
        self._partial = b""
        self.transport: Any = None

    async def open(self, sock: socket.socket) -> None:
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self, sock)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        release_connection_after_fork(transport)

    def send(self, *message: object) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(json.dumps(message).encode() + b"\n")

    def data_received(self, data: bytes) -> None:
        *lines, self._partial = (self._partial + data).split(b"\n")
        for line in lines:
            self._receive(*json.loads(line))

    def connection_lost(self, exc: Exception | None) -> None:
        self._receive("closed")


def _encode_config(config: NodeConfig) -> dict[str, Any]:
    fields = {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    return {
        **{name: str(value) if isinstance(value, Address) else value for name, value in fields.items()},
        "secrets": [(role, secret.hex()) for role, secret in config.secrets.pairs()],
        "tls": config.tls and [os.fspath(path) for path in dataclasses.astuple(config.tls)],
        "discover": callable(config.discover) or (config.discover and list(map(str, config.discover))),
        "cluster_id": config.cluster_id.hex(),
    }


def _decode_config(fields: dict[str, Any], discover: Callable[[], object]) -> NodeConfig:
    """``discover`` stands in for the parent's function, if it has one."""
    addresses = {name: fields[name] and Address.parse(fields[name]) for name in ("listen", "advertise", "metrics")}
    decoded: dict[str, Any] = {
        **{name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()},
        **addresses,
        "secrets": Secrets((role, bytes.fromhex(secret)) for role, secret in fields["secrets"]),
        "tls": fields["tls"] and Tls(*fields["tls"]),
        "discover": discover
        if fields["discover"] is True
        else fields["discover"] and parse_discover(fields["discover"]),
        "cluster_id": bytes.fromhex(fields["cluster_id"]),
    }
    # This process runs the installed release, whose settings may differ from those of its long-running parent.
    known = {field.name for field in dataclasses.fields(NodeConfig)}
    return NodeConfig(**{name: value for name, value in decoded.items() if name in known})


def _interpreter() -> str:
    """Return the path of Python. In servers that embed it, such as uWSGI, ``sys.executable`` is the server."""
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for path in (sys.executable, os.path.join(sys.exec_prefix, "bin", version)):
        if os.path.basename(path or "").lower().startswith("python") and os.access(path, os.X_OK):
            return path
    raise UsageError(
        f"node_process=True needs a Python interpreter, but this program runs in {sys.executable!r}",
        f"run a node beside the program (see '{program()} node --help'), and use tenure.connect",
    )


class ChildRunner:
    """The parent's side, with the interface of ``Replica``."""

    node = None

    def __init__(self, env: Env, config: NodeConfig, drain_s: float, on_failure: Callable[[], object]) -> None:
        self._env = env
        self._config = config
        self._drain_s = drain_s
        self._on_failure = on_failure
        self._channel = _Channel(self._receive)
        self._started = asyncio.Event()
        self._requested: set[str] = set()
        self._drained = self._closed = False
        self.failure: CoordinationError | None = None

    async def start(self) -> None:
        """Raises the errors of ``Replica.start``, or CoordinationError if the process cannot be started."""
        if subprocess.Popen.__module__.startswith("gevent."):
            raise UsageError(
                "node_process=True does not work with gevent, which can start processes only on the main thread",
                "leave out node_process, or run a node beside the program and use tenure.connect",
            )
        command = [_interpreter(), "-c", _PROGRAM, "tenure-node", *sys.path]
        ours, theirs = socket.socketpair()
        try:
            with theirs:
                self._process = subprocess.Popen(command, stdin=theirs.fileno(), start_new_session=True)  # noqa: ASYNC220 (it only forks)
        except OSError as error:
            ours.close()
            raise CoordinationError(f"the node's process cannot be started: {error}") from error
        try:
            await self._channel.open(ours)
            level = logging.getLogger("tenure.cluster").getEffectiveLevel()
            self._channel.send("start", _encode_config(self._config), self._drain_s, level, program())
            await self._started.wait()
            if self.failure is not None:
                raise self.failure
        except BaseException:
            self.close()
            await self.wait_closed()
            raise

    def _receive(self, kind: str, *fields: Any) -> None:
        if kind == "log":
            name, level, text = fields
            # The child has escaped the arguments already, and the text may end with a traceback.
            logs.Logger(name).log(level, text)
        elif kind == "discover":
            self._env.spawn(self._discover(), "tenure-discover")
        elif kind == "drained":
            self._drained = True
        elif kind == "started":
            self._started.set()
        elif self.failure is None and not self._closed:
            ended = CoordinationError("the node's process has ended unexpectedly", "see its output on stderr")
            self.failure = decode_error(*fields) if kind == "failed" else ended
            if kind != "failed":
                logs.Logger(__name__).critical("node.fatal reason=%s", ended)
            self._started.set()
            self._on_failure()

    async def _discover(self) -> None:
        function = self._config.discover
        assert callable(function)
        try:
            names = await self._env.call_blocking(lambda: parse_names(function()))
            self._channel.send("discovered", list(map(str, names)), "")
        except Exception as error:
            self._channel.send("discovered", [], describe(error))

    def _request(self, kind: str) -> None:
        if kind not in self._requested:
            self._requested.add(kind)
            self._channel.send(kind)

    def begin_drain(self) -> None:
        self._request("closing")

    def is_drained(self) -> bool:
        self._request("drain")
        return self._drained or self.failure is not None

    def close(self) -> None:
        self._closed = True
        if self._channel.transport is not None and not self._channel.transport.is_closing():
            # Keep reading, so that the child's last log records arrive.
            self._channel.transport.write_eof()

    async def wait_closed(self) -> None:
        until = self._env.clock() + EXIT_TIMEOUT_S
        while self._process.poll() is None:
            if self._env.clock() >= until:
                self._process.kill()
            await sleep(self._env, POLL_S)
        if self._channel.transport is not None:
            self._channel.transport.close()
            await sleep(self._env, 0.0)


class _Child(logging.Handler):
    """The child's side. It also passes log records to the parent, whose handlers the application has configured."""

    def __init__(self, env: RealEnv) -> None:
        super().__init__()
        self._env = env
        self._channel = _Channel(self._receive)
        self._wakeup = Wakeup(env)
        self._received: dict[str, tuple[Any, ...]] = {}
        self._discovered: SimpleQueue[tuple[Any, ...]] = SimpleQueue()

    def emit(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(RuntimeError):
            self._env.call_from_thread(self._channel.send, "log", record.name, record.levelno, self.format(record))

    def _receive(self, kind: str, *fields: Any) -> None:
        if kind == "discovered":
            self._discovered.put(fields)
        else:
            self._received[kind] = fields
            self._wakeup.wake()

    def _discover(self) -> object:
        self._env.call_from_thread(self._channel.send, "discover")
        names, error = self._discovered.get()
        if error:
            raise RuntimeError(error)
        return names

    async def run(self) -> None:
        parent = os.getppid()
        await self._channel.open(socket.socket(fileno=0))
        while not self._received:
            await self._wakeup.sleep(PARENT_CHECK_S)
        if "closed" in self._received:
            return
        fields, drain_s, level, program_name = self._received["start"]
        set_program(program_name)
        logging.basicConfig(handlers=[self], level=level, format="%(message)s")
        try:
            config = _decode_config(fields, self._discover)
            files = ReplicaFiles(config, self._env.wall(), ProcessRole.NODE_PROCESS)
            runner = Replica(self._env, config, files, drain_s, self._wakeup.wake)
            await runner.start()
            self._channel.send("started")
            await self._serve(runner, files, parent)
        except CoordinationError as error:
            await sleep(self._env, POLL_S)
            self._channel.send("failed", encode_error(error))

    async def _serve(self, runner: Replica, files: ReplicaFiles, parent: int) -> None:
        try:
            # A sibling that the parent forked without Python's hooks can keep the socket open.
            while "closed" not in self._received and os.getppid() == parent:
                if runner.failure is not None:
                    raise runner.failure
                # The parent may have replaced a deleted file, with an older state.
                files.publish()
                if "closing" in self._received:
                    runner.begin_drain()
                if "drain" in self._received and runner.is_drained():
                    del self._received["drain"]
                    self._channel.send("drained")
                await self._wakeup.sleep(POLL_S if "closing" in self._received else PARENT_CHECK_S)
        finally:
            runner.close()
            await runner.wait_closed()


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    allow_descriptors(DESCRIPTORS_WANTED)
    loop = new_loop()
    env = RealEnv(loop)

    async def run() -> None:
        await _Child(env).run()

    loop.run_until_complete(run())
    env.close()

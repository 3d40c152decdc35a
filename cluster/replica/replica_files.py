"""Lets the processes that use one data directory act as one replica, through lock files in that directory.

- Every process holds a shared lock on ``lock.replica``, which contains their settings and their ``ReplicaState``. A
  process that finds it unlocked is the first of a new start of the replica.
- Every process holds a shared lock on ``lock.successors`` until it starts to close. Whoever tests that lock holds
  ``lock.probe`` meanwhile, so that two tests cannot mistake each other for successors.
- The process that runs the node holds an exclusive lock on ``lock.node``.
- A descendant of one of these processes is only a client. It reads the state, and holds no lock.

The system releases the locks of a process that dies. An ephemeral replica has no data directory, and keeps these files
in a temporary one. These files only let the processes cooperate. The journal is protected by the lock of ``RealDisk``.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import json
import os
import tempfile
from dataclasses import replace
from typing import Any, Final

from tenure.cluster.config import NodeConfig
from tenure.cluster.platform import machine
from tenure.cluster.platform.files import LockedFile, create_directory, refuse_interrupted_recovery
from tenure.cluster.platform.ports import DataReplaced, DirectoryInUse, InUse
from tenure.cluster.replica.processes import Observations, Processes, ReplicaState
from tenure.cluster.storage.storage import guarded
from tenure.runtime import logs
from tenure.runtime.env import process_id
from tenure.runtime.errors import AuthenticationError, CoordinationError, ProtocolError, Unavailable, UsageError

logger = logs.Logger(__name__)

REPLICA: Final = "lock.replica"
SUCCESSORS: Final = "lock.successors"
PROBE: Final = "lock.probe"
NODE: Final = "lock.node"
# The file keeps its size, so that rewriting it needs no space on a full disk.
NOTE_BYTES: Final = 8192
_TEXT_MAX: Final = 600
# Earlier releases refuse to join a replica unless it has their default for the setting ``election``.
_EARLIER_SETTINGS: Final = {"election": "22176497"}
_ERRORS: Final = {
    kind.__name__: kind
    for kind in (
        CoordinationError, UsageError, InUse, DirectoryInUse, DataReplaced, Unavailable, AuthenticationError,
        ProtocolError,
    )
}  # fmt: skip


class ProcessRole(enum.Enum):
    """What a process is to its replica."""

    WORKER = enum.auto()  # It runs the node, or can take it over.
    NODE_PROCESS = enum.auto()  # It runs the node for a worker, which holds ``lock.node``.
    CLIENT = enum.auto()  # It descends from a worker.


def encode_error(error: CoordinationError) -> list[str]:
    return [type(error).__name__, error.detail[:_TEXT_MAX], error.hint[:_TEXT_MAX]]


def decode_error(fields: list[str]) -> CoordinationError:
    kind, detail, hint = fields
    return _ERRORS.get(kind, CoordinationError)(detail, hint)


def shared_directory(config: NodeConfig) -> str:
    """Return the directory of the lock files, which does not exist until ``ReplicaFiles`` creates it."""
    if not config.ephemeral:
        return config.directory
    # Containers may share the temporary directory although each has its own ports.
    name = hashlib.sha256(f"{config.listen} {machine.network_namespace()}".encode()).hexdigest()[:16]
    return os.path.join(_temporary_directory(), f"tenure-{os.getuid()}-{name}")


def _temporary_directory() -> str:
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        # A container with a read-only root file system still has this one.
        return "/dev/shm"


def _settings(config: NodeConfig) -> dict[str, str]:
    """Return a digest of each setting that the processes of a replica must agree on."""
    discover = "a function" if callable(config.discover) else config.discover
    settings = {
        "listen": config.listen, "advertise": config.address, "peers": sorted(config.peers), "single": config.single,
        "discover": discover, "voters": config.voters, "replace_after": config.replace_after_s, "zone": config.zone,
        "durability": config.durability, "election_timeout": config.election_timeout_s,
        # Two containers with one volume are two replicas, although their settings are the same.
        "network namespace": machine.network_namespace(),
    }  # fmt: skip
    return {name: hashlib.sha256(repr(value).encode()).hexdigest()[:8] for name, value in settings.items()}


class ReplicaFiles(Processes):
    """This process's locks. ``state`` is as of the last call of ``refresh`` or ``publish``.

    Raises:
        UsageError: the directory cannot be used, or another process uses it with different settings.
        CoordinationError: the disk failed.
    """

    def __init__(self, config: NodeConfig, now: float, role: ProcessRole) -> None:
        super().__init__(now)
        self._directory = shared_directory(config)
        self._ephemeral = config.ephemeral
        self._settings = _settings(config)
        self._locks: dict[str, LockedFile] = {}
        self._note = b""
        self._had_successor = False
        self._saw_rollout_ready = False
        try:
            with guarded(self._directory):
                if role is ProcessRole.CLIENT:
                    # Fail now if the file is not readable, for example because this process has changed its user.
                    with contextlib.suppress(FileNotFoundError):
                        self._read()
                else:
                    self._enter()
                self._compare_settings()
                if role is ProcessRole.WORKER:
                    self._locks[SUCCESSORS] = LockedFile(self._path(SUCCESSORS), shared=True)
        except BaseException:
            self.close()
            raise

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def _enter(self) -> None:
        refuse_interrupted_recovery(self._directory)
        create_directory(self._directory)
        if self._ephemeral and os.lstat(self._directory).st_uid != os.getuid():
            raise UsageError(f"{self._directory} belongs to another user", "remove it, or set TMPDIR")
        try:
            lock = self._locks[REPLICA] = LockedFile(self._path(REPLICA))
        except BlockingIOError:
            self._locks[REPLICA] = LockedFile(self._path(REPLICA), shared=True)
        else:
            self.publish()
            lock.share()

    def _compare_settings(self) -> None:
        theirs = self.refresh() or self._settings
        # During a server's reload, the processes may have different releases, and know different settings.
        if different := [name for name, digest in self._settings.items() if theirs.get(name, digest) != digest]:
            where = "this address" if self._ephemeral else f"data directory {self._directory!r}"
            raise UsageError(
                f"{where} is in use by another node, with different settings: {', '.join(different)}",
                "use the same settings in all processes of a replica, and a separate data directory for each replica",
            )
        self._settings |= theirs

    # The shared state. It is accessed by path, because the file that this process has locked may have been deleted.

    def _read(self) -> bytes:
        with open(self._path(REPLICA), "rb") as file:
            return file.read(NOTE_BYTES)

    def is_rollout_ready(self) -> bool:
        """Read ``rollout_ready`` on any thread. It must be current, because each probe may reach another process."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            if not self._saw_rollout_ready and (self.state.rollout_ready or json.loads(self._read())["rollout_ready"]):
                self._saw_rollout_ready = True
        return self._saw_rollout_ready

    def refresh(self) -> dict[str, str] | None:
        """Read the state that another process may have published, and return that process's settings if it changed."""
        try:
            note = self._read()
            if note == self._note:
                return None
            fields = json.loads(note)
            # A later release may have added some.
            observations = fields["observations"][: len(Observations._fields)]
            self.state = ReplicaState(
                fields["started_at"], fields["address"], bytes.fromhex(fields["cluster_id"]), fields["ready"],
                fields["problem"] and decode_error(fields["problem"]), fields["drained"],
                tuple(map(bytes.fromhex, fields["predecessors"])), self.state.rollout_ready or fields["rollout_ready"],
                fields["managed"], Observations(*observations),
            )  # fmt: skip
        except (OSError, ValueError, KeyError):
            # The file is being written, or could not be written.
            return None
        self._note = note
        settings: dict[str, str] = fields["settings"]
        return settings

    def publish(self, **changes: Any) -> None:
        state = self.state = replace(self.state, **changes)
        fields = {
            "pid": process_id(), "settings": _EARLIER_SETTINGS | self._settings,
            "started_at": state.started_at, "address": state.address,
            "cluster_id": state.cluster_id.hex(), "ready": state.ready, "drained": state.drained,
            "predecessors": [each.hex() for each in state.predecessors], "rollout_ready": state.rollout_ready,
            "problem": state.problem and encode_error(state.problem), "managed": state.managed,
            "observations": state.observations,
        }  # fmt: skip
        note = json.dumps(fields, ensure_ascii=False).encode(errors="replace").ljust(NOTE_BYTES)
        if REPLICA in self._locks:
            with contextlib.suppress(OSError), open(self._path(REPLICA), "r+b", buffering=0) as file:
                if file.read(NOTE_BYTES) != note:
                    os.pwrite(file.fileno(), note, 0)
                self._note = note

    # The locks.

    def take_node(self) -> bool:
        """Return whether this process got the right to run the node. Raises CoordinationError if it cannot tell."""
        with guarded(self._directory):
            try:
                self._locks[NODE] = LockedFile(self._path(NODE))
            except BlockingIOError:
                return False
        self.refresh()
        return True

    def release(self, name: str) -> None:
        if (lock := self._locks.pop(name, None)) is not None:
            lock.close()

    def has_successor(self) -> bool:
        # If the test is not possible now, its last result stands.
        with contextlib.suppress(OSError), contextlib.closing(LockedFile(self._path(PROBE))):
            try:
                LockedFile(self._path(SUCCESSORS)).close()
                self._had_successor = False
            except BlockingIOError:
                self._had_successor = True
        return self._had_successor

    def restore(self) -> None:
        """Lock the files again if they were deleted, or else a new process could not find the replica's state."""
        for name, old in list(self._locks.items()):
            if not old.in_place:
                with contextlib.suppress(OSError):
                    create_directory(self._directory)
                    self._locks[name] = LockedFile(self._path(name), shared=name != NODE)
                    old.close()
                    logger.warning("shared_node.lock_restored path=%s", self._path(name))
                    self._note = b""
        if NODE in self._locks and not self._note:
            self.publish()

    def close(self) -> None:
        for name in (SUCCESSORS, NODE, REPLICA):
            self.release(name)

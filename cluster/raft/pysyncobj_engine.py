"""Adapter for pysyncobj's election code. No other module imports pysyncobj or uses its private names.

Importing this module has the following process-wide side effects, and no others:

- pysyncobj changes two entries in the dispatch table of ``pickle._Unpickler``, the pure-Python unpickler. tenure itself
  never unpickles anything.
- ``createJournal`` and ``monotonicTime`` in ``pysyncobj.syncobj`` are replaced. During a call into one of tenure's
  engines (``run_in_engine``), they return that engine's journal and clock. At all other times they behave as before, so
  nodes in the same process stay independent and the application can still use pysyncobj.
- Each ``SyncObj`` sets the timeouts of pysyncobj's process-wide DNS resolver, which tenure does not use.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeVar

import pysyncobj.syncobj as _module  # type: ignore[import-untyped]
from pysyncobj.config import SyncObjConf  # type: ignore[import-untyped]
from pysyncobj.version import VERSION as _installed  # type: ignore[import-untyped]

from tenure.cluster._peer import EngineFields
from tenure.cluster.raft import messages as m
from tenure.runtime import logs

logger = logs.Logger(__name__)

VERSION: Final = "0.3.17"

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2

STATE: Final = {
    "role": "_SyncObj__raftState",
    "term": "_SyncObj__raftCurrentTerm",
    "leader": "_SyncObj__raftLeader",
    "election_deadline": "_SyncObj__raftElectionDeadline",
    "voters": "_SyncObj__otherNodes",
}
"""Maps attributes of ``PysyncobjEngine`` to their private names in pysyncobj."""

CALLED_METHODS: Final = {
    "save_term": "_SyncObj__setCurrentTerm",
    "connected": "_SyncObj__onNodeConnected",
    "disconnected": "_SyncObj__onNodeDisconnected",
    "_receive": "_SyncObj__onMessageReceived",
    "_tick": "doTick",
}
"""Methods of ``PysyncobjEngine`` that are aliases of pysyncobj's methods."""

REPLACED: Final = {
    "_election_timeout": "_SyncObj__generateRaftTimeout",
    "_elected": "_SyncObj__onBecomeLeader",
    "_apply_nothing": "_SyncObj__applyLogEntries",
    "_compact_nothing": "_SyncObj__tryLogCompaction",
    "_load_nothing": "_SyncObj__loadDumpFile",
    "_refuse_command": "_applyCommand",
}
"""Methods of ``PysyncobjEngine`` that override pysyncobj's methods."""

_R = TypeVar("_R")


def check(version: str, syncobj: Any) -> None:
    """Raise ImportError unless pysyncobj has the expected version and all the private names used here."""
    if version != VERSION:
        raise ImportError(f"tenure requires pysyncobj {VERSION}, but {version} is installed")
    missing = set(STATE.values()) - set(syncobj.__init__.__code__.co_names)
    missing |= {
        name for name in (*CALLED_METHODS.values(), *REPLACED.values()) if not callable(getattr(syncobj, name, None))
    }
    if missing:
        raise ImportError(
            f"the installed pysyncobj {version} has been modified and lacks {sorted(missing)}; reinstall it from PyPI"
        )


check(_installed, _module.SyncObj)


class Member(_module.Node):  # type: ignore[misc]
    """A member of the Raft group. There is one object per member, so objects are compared by identity.

    pysyncobj keeps members in sets and requests votes in iteration order. The hash must therefore be the same in every
    process, or simulation runs would not be reproducible.
    """

    id: str
    __eq__ = object.__eq__
    __ne__ = object.__ne__

    def __hash__(self) -> int:
        return zlib.crc32(self.id.encode())


class _EngineContext(threading.local):
    """The journal and clock of the engine that the current thread is running."""

    journal: Any = None
    clock: Callable[[], float] | None = None


_engine_context = _EngineContext()
_create_journal = _module.createJournal
_monotonic = _module.monotonicTime


def _journal_of_engine(*args: Any) -> Any:
    return _create_journal(*args) if _engine_context.clock is None else _engine_context.journal


def _clock_of_engine() -> float:
    clock = _engine_context.clock
    return _monotonic() if clock is None else clock()


_module.createJournal = _journal_of_engine
_module.monotonicTime = _clock_of_engine


def run_in_engine(journal: Any, clock: Callable[[], float], call: Callable[..., _R], *args: Any) -> _R:
    """Call into pysyncobj with the given journal and clock in effect."""
    before = _engine_context.journal, _engine_context.clock
    _engine_context.journal = journal
    _engine_context.clock = clock
    try:
        return call(*args)
    finally:
        _engine_context.journal, _engine_context.clock = before


class EngineEvents(Protocol):
    """The callbacks that the engine needs from the node."""

    def election_timeout(self) -> float:
        """Return a new random election timeout, in seconds."""

    def send(self, peer: str, payload: bytes) -> bool: ...


class _Transport:
    """Encodes and sends pysyncobj's election messages. The node passes incoming messages to the engine directly."""

    ready = True

    def __init__(self, events: EngineEvents) -> None:
        self._events = events
        self.forced = False

    def send(self, node: Member, message: dict[str, Any]) -> bool:
        kind = message["type"]
        term = message.get("term", 0)
        if kind == "request_vote":
            last = message["last_log_index"], message["last_log_term"]
            return self._events.send(node.id, m.encode(m.REQUEST_VOTE, term, *last, self.forced))
        if kind == "response_vote":
            return self._events.send(node.id, m.encode(m.VOTE, term))
        # pysyncobj should never send commands or entries, because tenure replicates them itself.
        logger.error("raft.not_sent type=%s to=%s", kind, node.id)
        return False

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("setOn"):
            return lambda *callback: None
        raise AttributeError(name)


class _NoPoller:
    """Replaces pysyncobj's poller, because the node's event loop reads the sockets."""

    def poll(self, timeout: float) -> None:
        """Do nothing."""


class PysyncobjEngine(EngineFields, _module.SyncObj):  # type: ignore[misc]
    """Uses pysyncobj to track the term, cast votes and count votes.

    Attributes:
        role: FOLLOWER, CANDIDATE or LEADER.
        leader: the current Raft leader, if known.
        election_deadline: when this node starts an election, unless a message from the leader arrives first.
        voters: the other members, whose votes count.
        won: whether this node has won an election but has not assumed the leader role yet.
    """

    role: int
    term: int
    leader: Member | None
    election_deadline: float
    voters: set[Member]

    def __init__(
        self,
        events: EngineEvents,
        node_id: str,
        journal: Any,
        clock: Callable[[], float],
        election_s: tuple[float, float],
    ) -> None:
        self._events = events
        self._journal = journal
        self._clock = clock
        self._transport = _Transport(events)
        self.won = False
        shortest, longest = election_s
        # Most of these settings have no effect, because pysyncobj is only used for elections.
        config = SyncObjConf(
            autoTick=False,
            raftMinTimeout=shortest,
            raftMaxTimeout=longest,
            appendEntriesPeriod=shortest / 4,
            leaderFallbackTimeout=longest,
            connectionTimeout=longest,
            useFork=False,
            journalFile=None,
            fullDumpFile=None,
            dynamicMembershipChange=False,
        )
        self._run(super().__init__, Member(node_id), (), config, None, Member, self._transport)
        self._poller = _NoPoller()

    def _run(self, call: Callable[..., Any], *args: Any) -> None:
        run_in_engine(self._journal, self._clock, call, *args)

    def start_election(self, forced: bool) -> bool:
        """Increment the term and request votes. ``forced`` marks an election for a leadership transfer.

        Returns False and does nothing if no peer is connected.
        """
        self._transport.forced = forced
        self.election_deadline = float("-inf")
        self._run(self._tick)
        return self.election_deadline != float("-inf")

    def vote_requested(self, candidate: Member, term: int, last_index: int, last_term: int) -> None:
        """Vote for the candidate, unless its log is behind or this node has already voted in this term."""
        request = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        self._run(self._receive, candidate, request)

    def vote_received(self, voter: Member, term: int) -> None:
        self._run(self._receive, voter, {"type": "response_vote", "term": term})

    def lead(self) -> None:
        """Assume the leader role after winning an election."""
        self.won = False
        self.role = LEADER
        self.leader = self.selfNode

    # Called by pysyncobj.

    def _election_timeout(self) -> float:
        return self._events.election_timeout()

    def _elected(self) -> None:
        """Record the election win, but do not change the role yet.

        Otherwise pysyncobj would assume that the leader's log is already durable.
        """
        self.won = True

    def _apply_nothing(self) -> bool:
        """Do nothing, because ``RaftLog`` applies the entries. False tells pysyncobj that there is nothing to send."""
        return False

    def _compact_nothing(self) -> None:
        """Do nothing, because tenure compacts the log itself, in the ``Compaction`` class."""

    def _load_nothing(self, clear_journal: bool) -> None:
        """Do nothing, because tenure loads snapshots itself, in ``snapshots.py``."""

    def _refuse_command(self, command: bytes, callback: Any, command_type: int | None = None) -> None:
        """Reject commands. This disables pysyncobj's command forwarding, which can reuse request ids."""
        raise RuntimeError("commands cannot be submitted through pysyncobj; use RaftNode.propose()")


for _ours, _theirs in (*STATE.items(), *REPLACED.items()):
    setattr(PysyncobjEngine, _theirs, getattr(PysyncobjEngine, _ours))
for _ours, _theirs in CALLED_METHODS.items():
    setattr(PysyncobjEngine, _ours, getattr(_module.SyncObj, _theirs))

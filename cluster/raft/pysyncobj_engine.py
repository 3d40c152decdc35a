"""pysyncobj's elections behind plain names. No other file imports pysyncobj or knows its private names.

Importing this module changes the process in these ways, and in no other:

- pysyncobj changes two entries of the dispatch table of ``pickle._Unpickler``, the unpickler written in Python. tenure unpickles nothing.
- ``createJournal`` and ``monotonicTime`` of the module ``pysyncobj.syncobj`` are replaced. Inside a call of one of our engines
  (``run_inside``) they return that engine's journal and clock. Everywhere else they do what they did before. So two nodes in one
  process share neither, and an application can use pysyncobj itself.
- pysyncobj keeps the timeouts of its name resolver in one object per process, and each ``SyncObj`` sets them. tenure does not use it.
"""

from __future__ import annotations

import logging
import threading
import zlib
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeVar

import pysyncobj.syncobj as _module  # type: ignore[import-untyped]
from pysyncobj.config import SyncObjConf  # type: ignore[import-untyped]
from pysyncobj.version import VERSION as _installed  # type: ignore[import-untyped]

from tenure.cluster._peer import EngineFields
from tenure.cluster.raft import messages as m

logger = logging.getLogger(__name__)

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
"""Attributes of ``PysyncobjEngine``, and what pysyncobj calls them."""

CALLED: Final = {
    "save_term": "_SyncObj__setCurrentTerm",
    "connected": "_SyncObj__onNodeConnected",
    "disconnected": "_SyncObj__onNodeDisconnected",
    "_receive": "_SyncObj__onMessageReceived",
    "_tick": "doTick",
}
"""Methods of ``PysyncobjEngine`` that are pysyncobj's own."""

REPLACED: Final = {
    "_election_timeout": "_SyncObj__generateRaftTimeout",
    "_elected": "_SyncObj__onBecomeLeader",
    "_apply_nothing": "_SyncObj__applyLogEntries",
    "_compact_nothing": "_SyncObj__tryLogCompaction",
    "_load_nothing": "_SyncObj__loadDumpFile",
    "_refuse_command": "_applyCommand",
}
"""Methods of ``PysyncobjEngine`` that pysyncobj calls instead of its own."""

_R = TypeVar("_R")


def check(version: str, syncobj: Any) -> None:
    """Raise ImportError unless this is the release that this module was written for, down to each private name."""
    if version != VERSION:
        raise ImportError(f"tenure needs pysyncobj {VERSION}, and this is {version}")
    missing = set(STATE.values()) - set(syncobj.__init__.__code__.co_names)
    missing |= {name for name in (*CALLED.values(), *REPLACED.values()) if not callable(getattr(syncobj, name, None))}
    if missing:
        raise ImportError(
            f"pysyncobj {version} lacks {sorted(missing)}: this is not the release from the package index"
        )


check(_installed, _module.SyncObj)


class Member(_module.Node):  # type: ignore[misc]
    """A member of the raft group. Each member has one object, so identity is equality.

    pysyncobj keeps members in sets and asks for votes in their order. The hash must be the same in every process: otherwise a simulated
    run could not be repeated.
    """

    id: str
    __eq__ = object.__eq__
    __ne__ = object.__ne__

    def __hash__(self) -> int:
        return zlib.crc32(self.id.encode())


class _Inside(threading.local):
    """The engine that this thread is running."""

    journal: Any = None
    clock: Callable[[], float] | None = None


_inside = _Inside()
_create_journal = _module.createJournal
_monotonic = _module.monotonicTime


def _journal_of_engine(*args: Any) -> Any:
    return _create_journal(*args) if _inside.clock is None else _inside.journal


def _clock_of_engine() -> float:
    clock = _inside.clock
    return _monotonic() if clock is None else clock()


_module.createJournal = _journal_of_engine
_module.monotonicTime = _clock_of_engine


def run_inside(journal: Any, clock: Callable[[], float], call: Callable[..., _R], *args: Any) -> _R:
    """Run one call of pysyncobj's code with this journal and this clock."""
    before = _inside.journal, _inside.clock
    _inside.journal, _inside.clock = journal, clock
    try:
        return call(*args)
    finally:
        _inside.journal, _inside.clock = before


class EngineEvents(Protocol):
    """What the engine needs from the node."""

    def election_timeout(self) -> float:
        """Seconds without a leader after which this node stands for election: a new random number at each call."""

    def send(self, peer: str, payload: bytes) -> bool: ...


class _Transport:
    """Encodes what pysyncobj sends during an election. Incoming messages do not pass here: the node hands pysyncobj only its own."""

    ready = True

    def __init__(self, events: EngineEvents) -> None:
        self._events = events
        self.forced = False

    def send(self, node: Member, message: dict[str, Any]) -> bool:
        kind, term = message["type"], message.get("term", 0)
        if kind == "request_vote":
            last = message["last_log_index"], message["last_log_term"]
            return self._events.send(node.id, m.encode(m.REQUEST_VOTE, term, *last, self.forced))
        if kind == "response_vote":
            return self._events.send(node.id, m.encode(m.VOTE, term))
        # Commands and entries must not leave this way, and nothing here makes pysyncobj send them.
        logger.error("raft.not_sent type=%s to=%s", kind, node.id)
        return False

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("setOn"):
            return lambda *callback: None
        raise AttributeError(name)


class _NoPoller:
    """Replaces pysyncobj's poller: the node's event loop reads the sockets."""

    def poll(self, timeout: float) -> None:
        """Return at once."""


class PysyncobjEngine(EngineFields, _module.SyncObj):  # type: ignore[misc]
    """Terms, votes and the count of votes.

    Attributes:
        role: FOLLOWER, CANDIDATE or LEADER.
        leader: the raft leader as far as this node knows.
        election_deadline: when this node stands for election unless it hears a leader.
        voters: the other members, whose votes count.
        won: the last election was won, and this node does not lead yet.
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
        # Only elections are pysyncobj's, so most of its settings have no effect.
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
        run_inside(self._journal, self._clock, call, *args)

    def stand(self, forced: bool) -> bool:
        """Raise the term and ask for votes. ``forced``: the raft leader asked for this election.

        Returns False if nobody is connected: then nothing has happened.
        """
        self._transport.forced = forced
        self.election_deadline = float("-inf")
        self._run(self._tick)
        return self.election_deadline != float("-inf")

    def vote_requested(self, candidate: Member, term: int, last_index: int, last_term: int) -> None:
        """Vote for this candidate unless its log is behind or this node has voted in this term."""
        request = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        self._run(self._receive, candidate, request)

    def vote_received(self, voter: Member, term: int) -> None:
        self._run(self._receive, voter, {"type": "response_vote", "term": term})

    def lead(self) -> None:
        """Take the role that was won."""
        self.won = False
        self.role, self.leader = LEADER, self.selfNode

    # Called by pysyncobj.

    def _election_timeout(self) -> float:
        return self._events.election_timeout()

    def _elected(self) -> None:
        """Only take note: pysyncobj's tick would go on as leader and count the leader's log as durable."""
        self.won = True

    def _apply_nothing(self) -> bool:
        """``RaftLog`` applies entries. Returns whether there is something to send."""
        return False

    def _compact_nothing(self) -> None:
        """``Compaction`` does this."""

    def _load_nothing(self, clear_journal: bool) -> None:
        """``snapshots`` does this."""

    def _refuse_command(self, command: bytes, callback: Any, command_type: int | None = None) -> None:
        """Nothing is forwarded, so no request id can be mistaken for another."""
        raise RuntimeError("pysyncobj takes no commands here: use propose")


for _ours, _theirs in (*STATE.items(), *REPLACED.items()):
    setattr(PysyncobjEngine, _theirs, getattr(PysyncobjEngine, _ours))
for _ours, _theirs in CALLED.items():
    setattr(PysyncobjEngine, _ours, getattr(_module.SyncObj, _theirs))

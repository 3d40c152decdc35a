"""The log of one node: which entries it has, how far they are committed, and how far the state machine has applied them."""

from __future__ import annotations

import logging
from collections.abc import Callable

from tenure.cluster._peer import RaftLogFields
from tenure.cluster.raft.config import APPLY_SLICE_BYTES
from tenure.cluster.raft.formats import RESERVED
from tenure.cluster.raft.runtime import Runtime
from tenure.core.errors import CoordinationError

logger = logging.getLogger(__name__)


class RaftLog(RaftLogFields):
    """``commit_index`` and ``applied_index`` only grow. Entries are applied once, in order, and only when they are committed.

    Attributes:
        first: index of the journal's first entry. It stands for everything before it.
        installing: index of the leader's snapshot that is being written to disk, or 0. Until then the journal does not fit the state.
        abreast: up to this index the node has had, since it started, everything that a leader knew to be committed; 0: not yet.
        on_members: called with the index of each committed entry that lists the members.
        on_applied: called after entries were applied.
    """

    def __init__(self, runtime: Runtime, applied_index: int) -> None:
        self._runtime = runtime
        self.journal = runtime.journal
        self.first: int = self.journal[0][1]
        # The disk does not say what is committed beyond the snapshot.
        self.commit_index = self.applied_index = max(applied_index, self.first)
        self.installing = 0
        self.abreast = 0
        self._applying = False
        self._apply_later = False
        self.on_members: Callable[[int], None]
        self.on_applied: Callable[[], None]

    @property
    def last(self) -> tuple[int, int]:
        """Term and index of the last entry: of two logs, the greater one is more up to date."""
        _, index, term = self.journal[-1]
        return term, index

    def term_at(self, index: int) -> int:
        term: int = self.journal[index - self.first][2]
        return term

    @property
    def durable_index(self) -> int:
        """Up to here the log is on disk, as entries or in a snapshot."""
        durable: int = self.journal.durable_index
        return max(durable, self._runtime.storage.snapshots.index)

    def replays(self, index: int) -> bool:
        """See ``ports.ReplicatedLog``."""
        return not 0 < self.abreast < index

    def apply(self) -> None:
        """Apply what is committed, in slices, so that a leader with a long log still sends its heartbeats.

        The state machine may propose meanwhile. What that commits is applied by the call that is running.
        """
        if self._applying:
            return
        self._applying = True
        size = 0
        try:
            while self.applied_index < self.commit_index and not self._runtime.stopped:
                if size >= APPLY_SLICE_BYTES:
                    if not self._apply_later:
                        self._apply_later = True
                        self._runtime.soon(self._apply_rest)
                    break
                index = self.applied_index + 1
                command, _, term = self.journal[index - self.first]
                # A leader's first entry has one byte, and one that a snapshot replaced has none. The state machine gets neither.
                if len(command) > 1:
                    if command[0] != RESERVED:
                        self._apply_command(index, term, command)
                        size += len(command)
                    else:
                        self.on_members(index)
                self.applied_index = index
        finally:
            self._applying = False
        self.on_applied()

    def _apply_rest(self) -> None:
        self._apply_later = False
        self.apply()

    # hazard: poison
    def _apply_command(self, index: int, term: int, command: bytes) -> None:
        """A command that fails, or that the state machine does not know, stops the node before anything else is applied.

        pysyncobj applies it again at every tick, on every node, for ever, or skips it (s16, s17).
        """
        try:
            self._runtime.machine.apply(index, term, command)
        except Exception as error:
            self._apply_failed(index, term, error)

    def _apply_failed(self, index: int, term: int, error: Exception) -> None:
        runtime = self._runtime
        if isinstance(error, CoordinationError):
            runtime.stop(str(error))
        else:
            logger.error("raft.apply_failed node=%s index=%d term=%d", runtime.node_id, index, term, exc_info=error)
            runtime.stop(f"the command at index {index} cannot be applied: {type(error).__name__}: {error}")

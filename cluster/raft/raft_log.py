"""A node's Raft log, with its commit index and applied index."""

from __future__ import annotations

from collections.abc import Callable

from tenure.cluster._peer import RaftLogFields
from tenure.cluster.raft.config import APPLY_SLICE_BYTES
from tenure.cluster.raft.formats import RESERVED
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.storage import INDEX, TERM
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError

logger = logs.Logger(__name__)


class RaftLog(RaftLogFields):
    """Applies committed entries to the state machine, in order and exactly once.

    ``commit_index`` and ``applied_index`` never decrease.

    Attributes:
        first: the index of the journal's first entry, which also represents all compacted entries before it.
        installing: the index of the leader's snapshot while it is being written to disk, otherwise 0. During that time
            the journal is inconsistent with the state machine.
        caught_up_index: the commit index at which this node first caught up with a leader after starting, or 0 if it
            has not yet.
        on_members: called with the index of each committed membership entry.
        on_applied: called after entries were applied.
    """

    def __init__(self, runtime: Runtime, applied_index: int) -> None:
        self._runtime = runtime
        self.journal = runtime.journal
        self.first: int = self.journal[0][INDEX]
        # The commit index is not persisted, so only the snapshot is known to be committed at startup.
        self.commit_index = self.applied_index = max(applied_index, self.first)
        self.installing = 0
        self.caught_up_index = 0
        self._applying = False
        self._apply_later = False
        self.on_members: Callable[[int], None]
        self.on_applied: Callable[[], None]

    @property
    def last(self) -> tuple[int, int]:
        """The term and index of the last entry. The log with the greater tuple is more up to date."""
        _, index, term = self.journal[-1]
        return term, index

    def term_at(self, index: int) -> int:
        return self.journal[index - self.first][TERM]

    @property
    def durable_index(self) -> int:
        """The index up to which the log is on disk, either in the journal or in a snapshot.

        Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        durable: int = self.journal.durable_index
        return max(durable, self._runtime.storage.snapshots.index)

    def replays(self, index: int) -> bool:
        """See ``ports.ReplicatedLog``."""
        return not 0 < self.caught_up_index < index

    def apply(self) -> None:
        """Apply committed entries, in slices so that a leader with a long backlog can still send heartbeats.

        The state machine may propose entries during this call. If they are committed, the outer call applies them.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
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
                # Skip a leader's no-op entry (one byte) and the empty placeholder for a snapshot.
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

    # Safeguard "stop_on_apply_error": a command that cannot be applied is never skipped or retried forever.
    def _apply_command(self, index: int, term: int, command: bytes) -> None:
        """Apply one command, and stop the node if the command fails or the state machine does not recognize it.

        pysyncobj would either skip the command or retry it forever on every node.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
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
            runtime.stop(f"cannot apply the command at index {index}: {type(error).__name__}: {error}")

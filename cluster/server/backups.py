"""Creates a backup of this node's state at an operator's request, and serves it in chunks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tenure.cluster.platform.ports import Content, Env
from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.limits import BACKUP_PIECE_BYTES
from tenure.cluster.protocol.status import NodeStatus
from tenure.cluster.recovery.backup import ID_BYTES, Backup, encode
from tenure.cluster.server import replies
from tenure.runtime import logs
from tenure.runtime.env import Timer
from tenure.runtime.text import program

logger = logs.Logger(__name__)

BACKUP_KEPT_S: Final = 10.0
"""A backup is discarded if no chunk has been fetched for this long."""

IDLE_S: Final = 1.0
"""A new backup may replace the current one if no chunk has been fetched for this long."""

Reply = Callable[[bytes], None]


class Backups:
    """Serves one backup at a time, because a backup needs as much memory as the state itself.

    Args:
        freeze: captures the state and returns a function that serializes it. That function can run in any thread.
        describe: returns the status of the log.
        last_write_ms: returns the estimate of ``restores.last_write_ms``.
    """

    def __init__(
        self,
        env: Env,
        freeze: Callable[[], Callable[[], Content]],
        describe: Callable[[], NodeStatus],
        last_write_ms: Callable[[], int],
    ) -> None:
        self._env = env
        self._freeze = freeze
        self._describe = describe
        self._last_write_ms = last_write_ms
        self._id = b""
        self._data: bytes | None = None
        self._timer: Timer | None = None
        self._fetched_at = 0.0
        self._waiting: Reply | None = None

    def get(self, backup_id: bytes, offset: int, reply: Reply) -> None:
        """Send a chunk of the backup with this id. If it does not exist, create one and send its first chunk."""
        if backup_id and backup_id == self._id and self._data is not None:
            reply(self._piece(offset))
        elif self._waiting is not None or (self._id and self._env.clock() - self._fetched_at < IDLE_S):
            reply(replies.overloaded("BACKUPS_MAX"))
        else:
            self._create(reply)

    def _create(self, reply: Reply) -> None:
        status = self._describe()
        if not status.caught_up:
            # The state may be incomplete, because recent leases and the longest lease duration may still be in log
            # entries that have not been applied.
            text = (
                f"node {status.node_id} does not know yet which of its log entries are committed, "
                "so its state may be out of date"
            )
            hint = (
                "try another node; if no node can provide a backup, "
                f"stop this one and recover from its data directory: see '{program()} recover --help'"
            )
            reply(replies.refused(text, hint, again=True))
            return
        # This also cancels the old backup's timer, which would otherwise discard the new one.
        self._forget()
        frozen = self._freeze()
        self._id = backup_id = self._env.entropy(ID_BYTES)
        self._data = None
        self._waiting = reply
        members = tuple(sorted(status.voting_members))
        encoded: list[bytes] = []

        def work() -> None:
            encoded.append(
                encode(
                    Backup(
                        backup_id,
                        made_ms,
                        status.node_id,
                        status.applied_index,
                        status.term,
                        members,
                        frozen()[:],
                    )
                )
            )

        made_ms = int(self._env.wall() * 1000)
        if not status.has_quorum:
            # The other nodes may have accepted newer writes, so date the backup by this node's last write.
            made_ms = min(made_ms, self._last_write_ms())
        self._env.on_work_thread(work, lambda error: self._on_created(encoded, error))

    def _on_created(self, encoded: list[bytes], error: BaseException | None) -> None:
        reply, self._waiting = self._waiting, None
        if reply is None:
            return
        if error is not None:
            logger.error("backup.failed error=%s", error)
            self._forget()
            reply(replies.overloaded("the memory of this node"))
            return
        self._data = encoded[0]
        logger.info("backup.made bytes=%d", len(self._data))
        reply(self._piece(0))

    def _piece(self, offset: int) -> bytes:
        assert self._data is not None
        self._stop_timer()
        self._fetched_at = self._env.clock()
        self._timer = self._env.call_later(BACKUP_KEPT_S, self._forget)
        piece = self._data[offset : offset + BACKUP_PIECE_BYTES]
        return replies.encode(Status.OK, self._id, len(self._data), offset, piece)

    def _forget(self) -> None:
        self._stop_timer()
        self._id = b""
        self._data = None

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def close(self) -> None:
        """Discard the backup, and send CLOSING to a client that is still waiting for it."""
        reply, self._waiting = self._waiting, None
        self._forget()
        if reply is not None:
            reply(replies.CLOSING)

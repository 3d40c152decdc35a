"""Raises the format level of the Raft group as soon as all members can read a higher one."""

from __future__ import annotations

from typing import Final

from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.server.context import ServerContext
from tenure.runtime import logs
from tenure.runtime.env import Timer

logger = logs.Logger(__name__)

CHECK_S: Final = 1.0


class LevelRaiser:
    """Runs on the Raft leader while the group's format level is lower than this version supports."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        self._timer: Timer | None = None

    def check(self) -> None:
        """Use the group's format level for new batches, and propose a higher level if all members support it."""
        context = self._context
        self.stop()
        level = context.batcher.queue.level = context.table.level
        if level >= FORMAT_LEVEL:
            return
        self._timer = context.env.call_later(CHECK_S, self.check)
        # Assume that a disconnected member only supports the current level, because it may restart with any version.
        common = min(member.level or level for member in context.log.status().members)
        if common > level:
            context.batcher.submit(pack([int(Op.RAISE_LEVEL), common]), self._answered)

    def _answered(self, reply: bytes) -> None:
        context = self._context
        if context.table.level > context.batcher.queue.level:
            context.batcher.queue.level = context.table.level
            logger.info(
                "cluster.level_raised level=%d nodes running older versions can no longer be members",
                context.table.level,
            )

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

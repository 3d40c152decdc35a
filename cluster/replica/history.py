"""Tells operators what happens to a group's voters: their recent changes, and their absences."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.replica.node import Node
from tenure.runtime import logs

logger = logs.Logger(__name__)

CHANGES_KEPT: Final = 20
CHECKS_PER_LIMIT: Final = 6
"""How often the members are checked within ``replace_after``."""
REMOVAL_S: Final = 5.0
"""A managed group gets this long to remove a silent voter, which may just have been scaled away."""


class VoterHistory:
    """``changes`` holds the Unix time in milliseconds, the address and the kind of each change, newest first."""

    def __init__(self) -> None:
        self.changes: deque[tuple[int, str, str]] = deque(maxlen=CHANGES_KEPT)
        self._voters: set[str] | None = None

    def note(self, voters: Iterable[str], wall_s: float) -> None:
        before, self._voters = self._voters, set(voters)
        if before is not None:
            for kind, addresses in (("removed", before - self._voters), ("added", self._voters - before)):
                self.changes.extendleft((int(wall_s * 1000), address, kind) for address in sorted(addresses))


async def report_absences(env: Env, running: Callable[[], Awaitable[Node]], limit_s: float) -> None:
    """On the leader, log the members that have not kept up for ``limit_s``, and their return. Runs until cancelled."""
    missing: set[str] = set()
    while True:
        await sleep(env, limit_s / CHECKS_PER_LIMIT)
        raft = (await running()).raft
        if not raft.is_leader:
            missing.clear()
            continue
        status = raft.status()
        members = status.voting_members
        allowed_s = limit_s + REMOVAL_S if status.voters else limit_s
        followers = [member for member in members if member != raft.node_id]
        absent_s = {member: max(raft.silent_s(member), raft.stalled_s(member)) for member in followers}
        before, missing = missing, {member for member, seconds in absent_s.items() if seconds >= allowed_s}
        for member in sorted(missing - before):
            logger.warning(
                "group.member_missing member=%s seconds=%.0f missing=%d members=%d hint=the group tolerates fewer "
                "failures until it is back or replaced",
                member, absent_s[member], len(missing), len(members),
            )  # fmt: skip
        for member in sorted((before - missing) & absent_s.keys()):
            logger.warning("group.member_back member=%s", member)

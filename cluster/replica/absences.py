"""Logs the members that the Raft leader has not heard from for a while, and their return."""

from __future__ import annotations

from typing import Final

from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.replica.replica import Replica
from tenure.core.runtime import logs

logger = logs.Logger(__name__)

CHECKS_PER_LIMIT: Final = 6
"""How often the members are checked within ``replace_after``."""


async def report_absences(replica: Replica) -> None:
    """Run until the replica closes. A member is missing once it has been silent for ``replace_after``."""
    limit_s = replica.config.replace_after_s
    missing: set[str] = set()
    while True:
        await sleep(replica.env, limit_s / CHECKS_PER_LIMIT)
        raft = (await replica.running()).raft
        if not raft.is_leader:
            missing.clear()
            continue
        members = raft.status().voting_members
        silent_s = {member: raft.silent_s(member) for member in members if member != raft.node_id}
        before, missing = missing, {member for member, seconds in silent_s.items() if seconds >= limit_s}
        for member in sorted(missing - before):
            logger.warning(
                "group.member_missing member=%s seconds=%.0f missing=%d members=%d hint=the group tolerates fewer "
                "failures until it is back or replaced",
                member, silent_s[member], len(missing), len(members),
            )  # fmt: skip
        for member in sorted((before - missing) & silent_s.keys()):
            logger.warning("group.member_back member=%s", member)

"""Derives the store's guarantees from the server's settings and replication connections."""

from __future__ import annotations

import json
import re
from collections.abc import Set
from typing import Final

from tenure.core.promises import POOLER_WARNING, Promises
from tenure.runtime.errors import Unavailable
from tenure.stores.store import Durability

# An unprivileged role sees only the process id and application name in pg_stat_replication, so other views are used to
# recognize backups and logical replication. A privileged role can also check the replay position, which only standbys
# report.
QUERY: Final = """SELECT pg_is_in_recovery(), current_setting('fsync'), current_setting('synchronous_commit'),
    current_setting('synchronous_standby_names'), (
    SELECT json_agg(json_build_array(r.application_name, CASE
        WHEN r.application_name ~ 'basebackup|streaming_backup'
            OR r.pid IN (SELECT pid FROM pg_stat_get_progress_info('BASEBACKUP'))
            OR r.pid IN (SELECT active_pid FROM pg_replication_slots WHERE slot_name ~ '^pg_basebackup_') THEN 'backup'
        WHEN r.application_name ~ 'receive_?wal' OR (SELECT datid FROM pg_stat_get_activity(r.pid)) IS NOT NULL
            OR r.state IS NOT NULL AND r.replay_lsn IS NULL THEN 'consumer'
        ELSE 'standby' END))
    FROM pg_stat_replication r)"""

_NOT_FLUSHED: Final = "A crash can lose committed writes. Set fsync and synchronous_commit to on"
_ASYNCHRONOUS: Final = (
    "Replication is asynchronous, so a failover can lose recent writes. "
    "List a standby in synchronous_standby_names if jobs must never run twice"
)
_NOT_AWAITED: Final = (
    "A failover can lose writes, because commits do not wait for the standby to flush them. "
    "Set synchronous_commit to on"
)


def interpret(row: list[bytes], other_commit_levels: Set[str], pooled: bool) -> tuple[Promises, Durability]:
    """Return the guarantees and the durability that follow from the result of ``QUERY``.

    Args:
        row: the row that ``QUERY`` returned.
        other_commit_levels: the values of ``synchronous_commit`` in tenure's other sessions. They can differ, because a
            role or database setting applies only to sessions that start after it was changed.
        pooled: whether the connection goes through a pooler.
    """
    in_recovery, fsync, commit_level, standby_names, senders = ((each or b"").decode(errors="replace") for each in row)
    if in_recovery == "t":
        raise Unavailable("this server is a replica; use the URL of the primary")
    levels = {commit_level, *other_commit_levels}
    risks = []
    if fsync == "off" or "off" in levels:
        risks.append(_NOT_FLUSHED)
    if _standby_may_lag(standby_names, json.loads(senders or "[]")):
        risks.append(_ASYNCHRONOUS)
    if standby_names and levels & {"local", "remote_write"}:
        risks.append(_NOT_AWAITED)
    promises = Promises(
        "postgresql",
        loss="noticed",
        records="may_lose_writes" if risks else "durable",
        wakes="poll" if pooled else "push",
        fence_in_transaction=True,
        warnings=(POOLER_WARNING, *risks) if pooled else tuple(risks),
    )
    return promises, "none" if _NOT_FLUSHED in risks else "replicated" if standby_names and not risks else "flushed"


def _standby_may_lag(standby_names: str, senders: list[list[str]]) -> bool:
    """Return whether a standby is connected, but commits can succeed without reaching any standby."""
    if not any(kind == "standby" for _, kind in senders):
        return False
    counted = re.fullmatch(r"\s*(?:first|any)?\s*(\d+)\s*\((.*)\)\s*", standby_names.lower(), re.DOTALL)
    required, listed = (int(counted[1]), counted[2]) if counted else (1, standby_names.lower())
    names = {name.strip().strip('"') for name in listed.split(",")}
    # pg_receivewal and logical subscribers can acknowledge commits in place of a standby, but they cannot be promoted.
    substitutes = sum(kind == "consumer" and not names.isdisjoint(("*", name.lower())) for name, kind in senders)
    return not standby_names or substitutes >= required

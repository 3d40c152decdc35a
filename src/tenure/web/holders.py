"""The holders of lease names, for the dashboard and as Prometheus metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import datetime, timezone
from typing import Any, Final

from tenure._coordinator import AsyncCoordinator
from tenure.core.holder_metrics import Holder, holder_lines, metric_lines
from tenure.core.plain import plain
from tenure.core.values import LeasePeriod
from tenure.electors.candidates.roster import read_candidates

TIMEOUT_S: Final = 3.0
PERIODS_MAX: Final = 100
CANDIDATES_MAX: Final = 100


async def read_name(coordinator: AsyncCoordinator, name: str) -> dict[str, Any]:
    """Return the holders, history, waiting clients and election candidates of one lease name, as JSON data."""
    state = await coordinator.group_state(name, timeout=TIMEOUT_S)
    history = await coordinator.lease_history(name, timeout=TIMEOUT_S)
    candidates = list(await read_candidates(coordinator, name, TIMEOUT_S))
    candidates.sort(key=lambda each: (not each.leading, each.rank, each.node_id))
    return {
        "state": plain(state),
        "history": plain(history[:PERIODS_MAX]),
        "candidates": plain(candidates[:CANDIDATES_MAX]),
        "candidates_found": len(candidates),
    }


async def read_holders(coordinator: AsyncCoordinator, names: Sequence[str]) -> dict[str, list[Holder]]:
    """Return the current and past holders of each lease name, oldest first. Raises CoordinationError."""
    histories = await asyncio.gather(*(coordinator.lease_history(name, timeout=TIMEOUT_S) for name in names))
    # Skip past leases for which the backend no longer knows how they ended.
    return {
        name: sorted(
            (_holder(period) for period in history if period.end or not period.over),
            key=lambda holder: (holder.wall_s or 0.0, holder.token),
        )
        for name, history in zip(names, histories, strict=True)
    }


def _holder(period: LeasePeriod) -> Holder:
    moment = period.until if period.over else period.since
    reason = "" if not period.over else period.reason if period.end == "released" else period.end
    return Holder(
        period.node_id, period.slot, period.token, None if moment is None else round(moment.timestamp()), reason
    )


def backend_gauges(ready: bool, holders: Mapping[str, Sequence[Holder]]) -> str:
    """Render the backend and holder gauges in the Prometheus text format."""
    up = metric_lines("backend_up", "gauge", "1 if the backend is reachable and can grant leases.", {"": ready})
    return "\n".join([*up, *holder_lines(holders, datetime.now(timezone.utc).timestamp()), ""])

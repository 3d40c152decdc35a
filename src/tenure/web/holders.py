"""Prometheus metrics for the backend's availability and for the holders of selected leases."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import datetime, timezone
from typing import Final

from tenure._coordinator import AsyncCoordinator
from tenure.core.holder_metrics import Holder, holder_lines, metric_lines
from tenure.core.values import LeasePeriod

TIMEOUT_S: Final = 3.0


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

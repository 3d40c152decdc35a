"""Tests for ``tenure lock`` when the lease expires before the command can be started."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest

from tenure.cli.guarded import lock
from tenure.cli.guarded.candidacy import Candidacy
from tenure.cli.guarded.guarded_command import GuardedCommand
from tenure.cli.guarded.options import task_options
from tenure.core.api.lease import AsyncLease
from tenure.core.values import Outcome
from tenure.electors.leadership.campaign import Preference
from tenure.runtime.errors import LeaseLostError


class ExpiredLease:
    """A fake lease that expired while ``tenure lock`` was paused, before the command was started."""

    name, token, slot = "late", 1, 0
    _state = SimpleNamespace(granted_ms=60_000)

    def __init__(self, known: bool) -> None:
        self.known = known
        self.released = False

    def check(self) -> None:
        if self.known:
            raise LeaseLostError("the lease is over")

    def remaining(self) -> float:
        return 0.0

    async def release(self, outcome: Outcome) -> bool:
        self.released = True
        return False


@pytest.mark.parametrize("known", [True, False], ids=["before the start", "in the guard"])
@pytest.mark.shows("I8")
def test_command_is_not_started_under_expired_lease(tmp_path: Path, known: bool) -> None:
    lease = ExpiredLease(known)
    args = argparse.Namespace(
        name="job", keep_daemons=False, signal_command_only=False, grace=1.0, rest=["touch", str(tmp_path / "ran")]
    )

    async def run() -> int:
        candidacy, command = Candidacy(Mock(), args, Preference()), GuardedCommand(task_options(args))
        return await lock.run_under_lease(candidacy, cast("AsyncLease", lease), command, asyncio.Queue())

    assert asyncio.run(run()) == 1
    assert lease.released
    assert not (tmp_path / "ran").exists()

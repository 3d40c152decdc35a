"""Lets a test decide when a call times out, on a coordinator that uses the real clock."""

from __future__ import annotations

import pytest

from tenure.jobs.attempt import invocation, monitor

TIMEOUT_S = 600
"""A timeout that only passes when a test calls ``Timeouts.skip``."""


class Timeouts:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._skipped_s = 0
        start = invocation._stopwatch
        monkeypatch.setattr(
            invocation, "_stopwatch", lambda real, other: start(lambda: real() + self._skipped_s, other)
        )
        monkeypatch.setattr(monitor, "WAIT_MAX_S", 0.01)

    def skip(self) -> None:
        """Make every call that is in progress older than ``TIMEOUT_S``."""
        self._skipped_s += TIMEOUT_S + 1

"""Tests for the defaults and validation of ``ElectionOptions``."""

from __future__ import annotations

import dataclasses
import logging
import math
from datetime import timedelta
from typing import Any

import pytest

from tenure import LeaderElector, LeaderGroupElector
from tenure.core.limits import WORKER_VERSION_MAX_BYTES
from tenure.electors.options import ElectionOptions
from tenure.electors.runs.tasks import AsyncLeaderElector, AsyncLeaderGroupElector
from tenure.runtime.errors import UsageError


def test_default_values() -> None:
    assert dataclasses.asdict(ElectionOptions()) == {
        "wait_time": 5.0,
        "lease_time": 60.0,
        "node_id": None,
        "min_lease_time": 0.0,
        "auto_extend": None,
        "on_lost": None,
        "worker_version": None,
        "max_leaders": 1,
        "free_early": True,
    }


def test_durations_are_normalized_to_seconds() -> None:
    options = ElectionOptions(wait_time=0, lease_time=timedelta(minutes=1), min_lease_time=timedelta(milliseconds=1500))
    assert (options.wait_time, options.lease_time, options.min_lease_time) == (0.0, 60.0, 1.5)
    assert options == ElectionOptions(wait_time=0.0, lease_time=60, min_lease_time=1.5)
    assert hash(options) == hash(ElectionOptions(wait_time=0.0, lease_time=60, min_lease_time=1.5))


@pytest.mark.parametrize(
    ("field", "value", "shown"),
    [
        ("wait_time", -0.001, "wait_time=-0.001 s"),
        ("wait_time", math.nan, "nan s"),
        ("wait_time", math.inf, "inf s"),
        ("wait_time", True, "bool"),
        ("wait_time", "5", "str"),
        ("wait_time", None, "NoneType"),
        ("lease_time", 0, "lease_time=0 s"),
        ("lease_time", 0.099, "lease_time=0.099 s"),
        ("lease_time", 7 * 24 * 3600 + 1, "604801 s|6.*e.05 s"),
        ("lease_time", timedelta(days=8), "s is out of range"),
        ("lease_time", 10**400, "seconds"),
        ("lease_time", -math.inf, "-inf s"),
        ("min_lease_time", -1, "min_lease_time=-1 s"),
        ("min_lease_time", 61, "min_lease_time=61 s is longer than lease_time=60 s"),
        ("node_id", "", "node_id"),
        ("node_id", "x" * 256, "node_id"),
        ("node_id", "a\nb", "node_id"),
        ("node_id", 7, "node_id"),
        ("auto_extend", 1, "auto_extend"),
        ("on_lost", "ignore", "on_lost='ignore'"),
        ("worker_version", "", "worker_version"),
        ("worker_version", "x" * (WORKER_VERSION_MAX_BYTES + 1), "1 to 64 bytes"),
        ("worker_version", "1.4\n2", "worker_version"),
        ("worker_version", 1.4, "must be a string, got float"),
    ],
)
@pytest.mark.shows("B6")
def test_invalid_value_error_names_field_and_unit(field: str, value: Any, shown: str) -> None:
    with pytest.raises(UsageError, match=shown) as caught:
        ElectionOptions(**{field: value})
    assert field in str(caught.value)
    assert isinstance(caught.value, ValueError)


def test_boundary_values_are_accepted() -> None:
    ElectionOptions(wait_time=0, lease_time=0.1, min_lease_time=0.1)
    ElectionOptions(lease_time=timedelta(days=7), min_lease_time=timedelta(days=7), node_id="x" * 255)
    ElectionOptions(worker_version="x" * WORKER_VERSION_MAX_BYTES)


def test_options_are_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        ElectionOptions().wait_time = 1.0  # type: ignore[misc]


def test_short_lease_time_logs_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        ElectionOptions(lease_time=4)
        assert not caplog.records
        ElectionOptions(lease_time=3.9)
        ElectionOptions(lease_time=2)
    assert [record.getMessage().split()[:3] for record in caplog.records] == [
        ["options.short_lease", "lease_time_s=3.9", "advised_s=4:"]
    ]


@pytest.mark.parametrize("elector", [LeaderElector, AsyncLeaderElector, LeaderGroupElector, AsyncLeaderGroupElector])
def test_elector_rejects_invalid_coordinator(elector: Any) -> None:
    wrong: list[Any] = [None, {}, "127.0.0.1:7101"]
    for nothing in wrong:
        with pytest.raises(UsageError, match="must be a coordinator, got"):
            elector(nothing, ElectionOptions())


def test_error_shows_range_in_whole_seconds() -> None:
    with pytest.raises(UsageError, match=r"wait_time=2592001 s is out of range; pass 0 to 2592000 seconds"):
        ElectionOptions(wait_time=2592001)

"""The complete runs of the programs in ``tests.system``."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tenure.testing import NodeGroup
from tests.support.seeds import first_seed
from tests.system import harm, healthy, preferred, soak
from tests.system.unattended.support import passes as unattended_passes
from tests.system.year.support import passes as year_passes


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("store", ["postgresql", "raft", "redis"])
def test_jobs_need_no_operator_in_the_full_run(store: str) -> None:
    unattended_passes(store)


@pytest.mark.timeout(1800)
def test_group_needs_no_operator_in_the_whole_year(tmp_path: Path) -> None:
    year_passes("tests.system.year", tmp_path)


@pytest.mark.timeout(1800)
def test_twelve_replicas_form_one_group_thirty_times_in_a_row(tmp_path: Path) -> None:
    year_passes("tests.system.year.forming", tmp_path, "--rounds=30")


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["raft", "postgresql"])
def test_best_living_processes_lead_through_a_hundred_events(kind: str) -> None:
    assert preferred.run(kind, 100, first_seed())


@pytest.mark.timeout(1800)
def test_soak_with_every_fault(tmp_path: Path) -> None:
    result = soak.soak(tmp_path, soak.COVERS_S, first_seed())
    assert not result.violations, "\n".join(result.lines())


@pytest.mark.timeout(1800)
def test_ten_minutes_of_healthy_work_raise_no_problem(tmp_path: Path) -> None:
    with NodeGroup(tmp_path) as group:
        work = asyncio.run(healthy.measure(group.endpoints, 10, first_seed()))
    assert work.problems == {}
    assert work.counts["done"] > 0


@pytest.mark.parametrize(
    ("stage", "variant"), [pytest.param(stage, variant, id=fault) for fault, _, _, stage, variant in harm.CASES]
)
def test_holders_overlap_only_if_the_old_primary_keeps_serving(stage: harm.Stage, variant: str) -> None:
    overlap = harm.both_work(harm.Tenure, stage, variant)
    if variant == "serves":
        assert overlap.endswith("indefinitely")
    else:
        assert overlap == "never"

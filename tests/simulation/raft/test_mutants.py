"""The simulation detects every mutant."""

from __future__ import annotations

import re

import pytest

from tests.simulation.raft.mutants import MUTANTS
from tests.simulation.raft.variants import HAZARDS
from tests.support.project_files import files, read


@pytest.mark.campaign
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_detected(name: str) -> None:
    MUTANTS[name].detect()


def test_docs_list_hazards_that_simulation_does_not_detect() -> None:
    rest = {hazard for hazard in HAZARDS if f"without {hazard}" not in MUTANTS}
    assert rest == {"reset_match_index", "one_change_at_a_time", "pre_vote", "check_quorum"}
    documented = read("docs/internals/raft.md").partition("any single safeguard, except for")[2].partition("\n")[0]
    assert all(f"`{each}`" in documented for each in rest)


def test_hazard_labels_match_tests_and_docs() -> None:
    code = "".join(read(path) for path in files("cluster/raft") if path.endswith(".py"))
    assert set(re.findall(r'# Safeguard "(\w+)"', code)) == set(HAZARDS)
    table = read("docs/internals/raft.md").partition("| Code | Hazard |")[2]
    assert all(f"`{hazard}`" in table for hazard in HAZARDS)

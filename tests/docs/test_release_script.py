"""Runs deploy/embedded/release.sh with a fake ``docker`` that fails. tests/system/platforms uses the real one."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.project_files import ROOT

ID = "0a" * 16
OLD = {"old-1": "running", "old-2": "running", "old-3": "running"}
NEW = {"new-4": "running", "new-5": "running", "new-6": "running"}
# Each container is a file with its state. The variables FAIL and INTERRUPT are patterns for the arguments.
DOCKER = """#!/bin/sh
cd containers
call="$*"
for last; do :; done
case $call in
"compose up "*)
    scale=${call#*shop=}
    for number in $(seq $(($(ls | wc -l) + 1)) "${scale% *}"); do echo running >"new-$number"; done ;;
"compose ps "*) [ -e new-4 ] || { ls; exit; } ;;
esac
case $call in $INTERRUPT) mkdir ../interrupted && kill -TERM $PPID ;; esac
case $call in $FAIL) exit 1 ;; esac
case $call in
"compose ps "*) ls ;;
"compose config"*) echo "      TENURE_CLUSTER_ID: ${SAVED-$ID}" ;;
*"tenure status"*) echo "cluster id  $ID" ;;
"inspect "*Config.Env*) echo "[${VARIABLES-TENURE_DISCOVER=shop:7101}]" ;;
"compose start "*) for each in *; do echo running >"$each"; done ;;
"inspect "*Health*new-6) echo "$HEALTH" ;;
"inspect "*Health*) echo "healthy, 0 restarts" ;;
"logs "*) echo "the log of $last" ;;
"stop "*) shift; for each; do echo stopped >"$each"; done ;;
"rm --volumes "*) shift 2; rm "$@" ;;
esac
"""


@dataclass(frozen=True)
class Outcome:
    status: int
    printed: str
    containers: dict[str, str]


def release(directory: Path, *arguments: str, running: dict[str, str] = OLD, **faults: str) -> Outcome:
    """Run the script. ``HEALTH`` is that of the last new replica, and ``FAIL`` spares the list of the old ones."""
    containers = directory / "containers"
    containers.mkdir()
    for name, state in running.items():
        (containers / name).write_text(state)
    (directory / "docker").write_text(DOCKER)
    (directory / "docker").chmod(0o700)
    done = subprocess.run(
        # A source ZIP may have lost the permission to execute the script.
        ["sh", ROOT / "deploy/embedded/release.sh", *arguments],
        cwd=directory,
        env={"PATH": f"{directory}:{os.environ['PATH']}", "HEALTH": "healthy, 0 restarts", "ID": ID, **faults},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    states = {file.name: file.read_text().strip() for file in containers.iterdir()}
    return Outcome(done.returncode, done.stdout + done.stderr, states)


@pytest.mark.parametrize(("arguments", "expected"), [((), NEW), (("1",), {"new-4": "running"})])
def test_healthy_replicas_replace_the_old_ones(
    tmp_path: Path, arguments: tuple[str, ...], expected: dict[str, str]
) -> None:
    outcome = release(tmp_path, *arguments)
    assert (outcome.status, outcome.containers) == (0, expected)


@pytest.mark.shows("P22")
def test_missing_cluster_id_is_saved(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("OTHER=1")
    outcome = release(tmp_path, SAVED="null")
    assert (outcome.status, outcome.containers) == (0, NEW)
    assert (tmp_path / ".env").read_text().split() == ["OTHER=1", f"TENURE_CLUSTER_ID={ID}"]


@pytest.mark.shows("P22")
@pytest.mark.parametrize("faults", [{"FAIL": "*tenure status*"}, {"ID": "-"}], ids=str)
def test_nothing_starts_while_the_cluster_id_is_unknown(tmp_path: Path, faults: dict[str, str]) -> None:
    outcome = release(tmp_path, running=OLD, SAVED='""', **faults)
    assert (outcome.status, outcome.containers) == (1, OLD)
    assert "docker compose up" in outcome.printed


def test_release_that_introduces_tenure_needs_no_cluster_id(tmp_path: Path) -> None:
    outcome = release(tmp_path, SAVED="null", VARIABLES="", FAIL="*tenure status*")
    assert (outcome.status, outcome.containers) == (0, NEW)


def test_nothing_starts_without_replicas_to_replace(tmp_path: Path) -> None:
    outcome = release(tmp_path, running={})
    assert (outcome.status, outcome.containers) == (1, {})
    assert "docker compose up" in outcome.printed


@pytest.mark.parametrize("number", ["0", "-1", "--help", "shop:1.1"])
def test_invalid_number_of_replicas_is_refused(tmp_path: Path, number: str) -> None:
    outcome = release(tmp_path, number)
    assert (outcome.status, outcome.containers) == (1, OLD)
    assert f"'{number}'" in outcome.printed


@pytest.mark.parametrize(
    "faults",
    [
        {"HEALTH": "unhealthy, 0 restarts"},
        {"HEALTH": "starting, 1 restarts"},
        {"HEALTH": "healthy, 1 restarts"},
        {"FAIL": "compose up *"},
        {"FAIL": "inspect *"},
        {"INTERRUPT": "compose up *"},
    ],
    ids=str,
)
def test_bad_release_is_withdrawn_and_its_log_is_shown(tmp_path: Path, faults: dict[str, str]) -> None:
    outcome = release(tmp_path, running=OLD, **faults)
    assert (outcome.status, outcome.containers) == (1, OLD)
    assert "the log of new-6" in outcome.printed


def test_bad_release_is_withdrawn_although_its_log_cannot_be_read(tmp_path: Path) -> None:
    outcome = release(tmp_path, HEALTH="unhealthy, 0 restarts", FAIL="logs *")
    assert (outcome.status, outcome.containers) == (1, OLD)


def test_old_replicas_stay_if_the_new_ones_cannot_be_listed(tmp_path: Path) -> None:
    outcome = release(tmp_path, FAIL="compose ps *")
    assert (outcome.status, outcome.containers) == (1, OLD | NEW)
    assert "release.sh 3" in outcome.printed


@pytest.mark.parametrize("health", ["healthy, 0 restarts", "unhealthy, 0 restarts"])
def test_all_replicas_return_if_the_group_has_no_leader_without_the_stopped_ones(tmp_path: Path, health: str) -> None:
    outcome = release(tmp_path, HEALTH=health, FAIL="compose exec *")
    assert (outcome.status, outcome.containers) == (1, OLD | NEW)
    assert "tenure health" in outcome.printed
    assert "release.sh 3" in outcome.printed


@pytest.mark.parametrize("faults", [{"INTERRUPT": "stop *"}, {"FAIL": "stop *"}, {"FAIL": "rm *"}], ids=str)
def test_unfinished_release_keeps_all_data_and_says_how_to_finish(tmp_path: Path, faults: dict[str, str]) -> None:
    outcome = release(tmp_path, running=OLD, **faults)
    assert outcome.status == 1
    assert outcome.containers.keys() == (OLD | NEW).keys()
    assert outcome.containers.items() >= NEW.items()
    assert "release.sh 3" in outcome.printed

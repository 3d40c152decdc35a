"""One rollout on Kubernetes in the full tier, and the long runs in the campaign."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from bench.report import ROOT
from tests.support.required import lacks
from tests.support.seeds import first_seed
from tests.system.platforms import procedures
from tests.system.platforms.__main__ import PLATFORMS, missing_requirement
from tests.system.platforms.operations import OPERATIONS, draw
from tests.system.platforms.orders import KEY_TTL_S, effects
from tests.system.platforms.plain import conditions
from tests.system.platforms.recorder import longest_pause

pytestmark = [pytest.mark.timeout(3600), pytest.mark.no_stalls("cannot stop processes in containers")]


def all_pass(logs: Path, *runs: str) -> None:
    """Start the command once with each of these lines of arguments. They mostly wait, so they run together."""
    if reason := missing_requirement():
        lacks("docker", reason)
    with ExitStack() as stack:
        processes = []
        for number, arguments in enumerate(runs):
            command = [sys.executable, "-m", "tests.system.platforms", *arguments.split(), f"--keep={logs}/{number}"]
            process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            processes.append(stack.enter_context(process))
            # After SIGTERM, the command still removes its containers.
            stack.callback(process.terminate)
        for arguments, process in zip(runs, processes, strict=True):
            sys.stdout.write(f"$ python -m tests.system.platforms {arguments}\n{process.communicate()[0]}\n")
    assert [process.returncode for process in processes] == [0] * len(runs), f"the logs are in {logs}"


@pytest.mark.parametrize(("calls", "pause"), [([], 10), ([0, 17, 18], 7), ([19, 11], 8), ([11, 30], 9)])
def test_pause_includes_the_time_before_the_first_call_and_after_the_last(calls: list[float], pause: float) -> None:
    assert longest_pause(calls, 10, 20) == pause


def test_thirty_operations_include_all_that_need_no_operator() -> None:
    assert set(draw(Random(1), list(OPERATIONS), 30)) == OPERATIONS.keys() - {"swap", "recover"}


@pytest.mark.parametrize(("key", "at", "charges"), [("a", KEY_TTL_S - 1, 1), ("a", KEY_TTL_S + 1, 2), ("b", 1, 2)])
def test_repeated_call_charges_again_unless_its_key_is_remembered(key: str, at: float, charges: int) -> None:
    assert len(effects(["charge 17 a 0", f"charge 17 {key} {at}"])) == charges


@pytest.mark.parametrize("page", procedures.CHECKED_PAGES)
def test_procedures_know_how_to_check_that_it_is_over(page: str) -> None:
    assert conditions(page)


@pytest.mark.alone
@pytest.mark.shows("N20")
def test_rollout_with_open_streams_keeps_the_group(tmp_path: Path) -> None:
    all_pass(tmp_path, "deployment release")


@pytest.mark.campaign
def test_systemd_units_restart_and_hand_over_the_lock(tmp_path: Path) -> None:
    all_pass(tmp_path, "systemd")


@pytest.mark.campaign
@pytest.mark.shows("T19")
def test_procedures_for_plain_machines_work_as_printed(tmp_path: Path) -> None:
    all_pass(tmp_path, "plain")


@pytest.mark.campaign
@pytest.mark.shows("S10")
def test_container_of_a_daemon_goes_through_a_rollout_and_a_crash(tmp_path: Path) -> None:
    all_pass(tmp_path, "daemon")


@pytest.mark.campaign
@pytest.mark.timeout(7200)
@pytest.mark.shows("N32", "N33")
def test_documented_repairs_and_random_operations(tmp_path: Path) -> None:
    """This is one test, because two cores cannot carry two of the long runs at once."""
    all_pass(tmp_path / "repairs", "statefulset swap recover", "standalone")
    all_pass(tmp_path / "swap", "compose swap recover")
    for platform in PLATFORMS:
        all_pass(tmp_path / platform, f"{platform} --seed={first_seed()}")

"""The health check's rules for a command under ``tenure run``, on a manual clock."""

from __future__ import annotations

import itertools
import math
from typing import NamedTuple

import pytest

import tenure
from tenure.core.values import Outcome
from tenure.electors.reports.progress import ALWAYS_RUNNING
from tenure.electors.reports.records import COMMAND_STABLE_S, STABLE_S
from tenure.electors.reports.reporter import ElectionReporter
from tests.electors.support_presence import Fleet, elections
from tests.electors.support_presence import fleet as fleet

pytestmark = pytest.mark.shows("S11")

FAILING = ["election/consumer:failing"]
FAILURE = "the command exited with status 3"
STEP_S = 5


class Checks(NamedTuple):
    """A health check, which passes between two times since the command's start."""

    interval_s: float = 10
    first_s: float = 0
    last_s: float = math.inf

    def passes_at(self, age_s: float) -> bool:
        return age_s % self.interval_s == 0 and self.first_s <= age_s <= self.last_s


class Replicas:
    """Three replicas that take turns, and report their terms as ``tenure run`` does."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._turns = itertools.cycle([Replica(fleet, f"replica-{number}") for number in range(3)])

    def run(
        self, seconds: float, outcome: Outcome = Outcome.FAILED, *, checks: Checks | None = None
    ) -> list[list[str]]:
        """Run the command on the next replica, and return the problems at each step."""
        replica = next(self._turns)
        reporter = replica.reporter
        lease = replica.process.acquire("consumer", lease_time=3600)
        assert lease is not None
        reporter.elected(lease)
        if checks:
            reporter.healthy_for(lease, 0.0)
        seen = []
        for age_s in range(0, int(seconds), STEP_S):
            if checks and checks.passes_at(age_s):
                reporter.healthy_for(lease, age_s)
            self._fleet.advance(STEP_S)
            seen.append([each for each in self._fleet.problems() if not each.endswith("flapping")])
        reporter.ended(lease, outcome, ChildProcessError(FAILURE))
        lease.release(outcome)
        if outcome is Outcome.CANCELLED:
            reporter.leave()
        self._fleet.advance(2)
        return seen


class Replica:
    """One process of ``tenure run``."""

    def __init__(self, fleet: Fleet, node_id: str, slots: int = 1) -> None:
        self._fleet = fleet
        self._slots = slots
        self.process = fleet.process(node_id)
        options = tenure.ElectionOptions(lease_time=10, max_leaders=slots)
        self.reporter = ElectionReporter(self.process, "consumer", "command", options, expected_interval=ALWAYS_RUNNING)

    def start(self) -> Replica:
        """Start the command in a slot that must be free."""
        lease = self.process.acquire("consumer", lease_time=10, max_leaders=self._slots, auto_extend=True)
        assert lease is not None
        self._lease = lease
        self.reporter.elected(lease)
        self._fleet.advance(1)
        return self

    def end(self, outcome: Outcome = Outcome.FAILED) -> None:
        self.reporter.ended(self._lease, outcome, ChildProcessError(FAILURE))
        self._lease.release(outcome)
        self._fleet.advance(1)

    def stop(self) -> None:
        self.end(Outcome.CANCELLED)
        self._fleet.close(self.process)

    def kill(self) -> None:
        """Crash, and wait until the lease has expired."""
        self._fleet.crash(self.process)
        self._fleet.advance(10)


def watch(fleet: Fleet, seconds: float) -> set[str]:
    """Return the different results of the health check while the time passes: the problem's kind, or "green"."""
    seen = set()
    for _ in range(int(seconds / STEP_S)):
        fleet.advance(STEP_S)
        seen |= {each.kind for each in fleet.observer.problems()} or {"green"}
    return seen


@pytest.mark.parametrize("lifetime_s", [5, 90, 200, COMMAND_STABLE_S - STEP_S])
def test_command_that_keeps_dying_is_reported_without_a_gap(fleet: Fleet, lifetime_s: float) -> None:
    replicas = Replicas(fleet)
    for _ in range(3):
        assert not any(replicas.run(lifetime_s))
    assert all(problems == FAILING for problems in replicas.run(lifetime_s))
    (problem,) = fleet.observer.problems()
    assert problem.message == f"The command has failed 4 times in a row, last on replica-0: {FAILURE}"
    election = elections(fleet.observer)["consumer"]
    assert (election.kind, election.last_success, election.slots) == ("command", None, ())


def test_command_that_dies_after_a_stable_run_does_not_page(fleet: Fleet) -> None:
    replicas = Replicas(fleet)
    for _ in range(4):
        assert not any(replicas.run(COMMAND_STABLE_S + STEP_S))


@pytest.mark.parametrize(("lifetime_s", "proof_s"), [(5, STABLE_S), (45, 90)])
def test_problem_ends_when_the_command_outlasts_its_failures_and_returns_with_the_next(
    fleet: Fleet, lifetime_s: float, proof_s: float
) -> None:
    replicas = Replicas(fleet)
    for _ in range(3):
        replicas.run(lifetime_s)
    *before, _, after = replicas.run(proof_s + STEP_S)
    assert (all(problems == FAILING for problems in before), after) == (True, [])
    assert fleet.problems() == FAILING


@pytest.mark.parametrize(("lifetimes", "proof_s"), [([240], STABLE_S), ([20, 240], 40), ([700, 90, 100], 180)])
@pytest.mark.shows("T15")
def test_run_that_was_long_only_once_does_not_prolong_the_problem(
    fleet: Fleet, lifetimes: list[float], proof_s: float
) -> None:
    replicas = Replicas(fleet)
    for lifetime_s in (*lifetimes, 0, 0, 0):
        replicas.run(lifetime_s)
    *before, _, after = replicas.run(proof_s + STEP_S)
    assert (all(problems == FAILING for problems in before), after) == (True, [])


@pytest.mark.parametrize("start_period_s", [60, COMMAND_STABLE_S + STEP_S])
def test_command_that_never_passes_its_check_stays_a_problem_until_it_does(fleet: Fleet, start_period_s: float) -> None:
    replicas = Replicas(fleet)
    for _ in range(3):
        replicas.run(start_period_s, checks=Checks(first_s=math.inf))
    # The operator doubles the start period.
    *before, after = replicas.run(2 * start_period_s + STEP_S, checks=Checks(first_s=2 * start_period_s))
    assert (all(problems == FAILING for problems in before), after) == (True, [])


@pytest.mark.parametrize(
    ("checks", "lifetime_s"),
    [
        pytest.param(Checks(last_s=25), 650, id="long-grace"),
        pytest.param(Checks(last_s=200), 830, id="long-grace-and-late-hang"),
        pytest.param(Checks(160, last_s=185), 650, id="long-interval"),
    ],
)
@pytest.mark.shows("U5")
def test_command_that_keeps_hanging_pages_without_a_gap_until_it_is_corrected(
    fleet: Fleet, checks: Checks, lifetime_s: float
) -> None:
    replicas = Replicas(fleet)
    for _ in range(3):
        replicas.run(lifetime_s, checks=checks)
    # A rollout that has to wait for the hung command is no sign of health either.
    for outcome in (Outcome.FAILED, Outcome.CANCELLED):
        assert all(problems == FAILING for problems in replicas.run(lifetime_s, outcome, checks=checks))
    corrected = Checks(checks.interval_s)
    assert replicas.run(STEP_S * 3, checks=corrected) == [FAILING] * 3
    assert replicas.run(2 * checks.last_s + STEP_S, checks=corrected)[-1] == []


@pytest.mark.parametrize(
    ("checks", "lifetime_s"),
    [
        pytest.param(Checks(), 605, id="exits"),
        pytest.param(Checks(last_s=600), 700, id="hangs"),
        pytest.param(Checks(160), 645, id="long-interval"),
        pytest.param(Checks(900), 905, id="very-long-interval"),
        pytest.param(Checks(first_s=500), 605, id="slow-start"),
    ],
)
@pytest.mark.shows("U5")
def test_command_that_fails_after_ten_healthy_minutes_does_not_page(
    fleet: Fleet, checks: Checks, lifetime_s: float
) -> None:
    replicas = Replicas(fleet)
    for _ in range(4):
        assert not any(replicas.run(lifetime_s, checks=checks))


@pytest.mark.parametrize(("interval_s", "proof_s"), [(10, 30), (25, 50), (160, 160)])
@pytest.mark.shows("T15", "U5")
def test_short_outage_ends_with_a_check_and_a_slow_orderly_stop_does_not_bring_it_back(
    fleet: Fleet, interval_s: float, proof_s: float
) -> None:
    replicas = Replicas(fleet)
    for lifetime_s in (240, 0, 0):
        replicas.run(lifetime_s, checks=Checks(interval_s))
    # Checking ends when the command is asked to stop.
    seen = replicas.run(proof_s + 600, Outcome.CANCELLED, checks=Checks(interval_s, last_s=proof_s))
    seen += replicas.run(200, checks=Checks(interval_s))
    red = int(proof_s / STEP_S)
    assert seen == [FAILING] * red + [[]] * (len(seen) - red)


def test_rolling_restart_is_no_sign_of_health(fleet: Fleet) -> None:
    replicas = Replicas(fleet)
    for _ in range(3):
        replicas.run(200)
    replicas.run(60, Outcome.CANCELLED)
    assert replicas.run(STEP_S) == [FAILING]


@pytest.mark.parametrize("outcome", [Outcome.CANCELLED, Outcome.LOST])
def test_takeover_after_a_recovery_does_not_bring_the_problem_back(fleet: Fleet, outcome: Outcome) -> None:
    replicas = Replicas(fleet)
    for _ in range(3):
        replicas.run(45)
    assert replicas.run(120, outcome)[-1] == []
    assert replicas.run(STEP_S) == [[]]


@pytest.mark.parametrize("broken_slots", [0, 1])
def test_slots_recover_as_soon_as_a_single_command_does(fleet: Fleet, broken_slots: int) -> None:
    replicas = [Replica(fleet, f"replica-{number}", slots=2) for number in range(2)]
    for replica in replicas * 3:
        replica.start().end()
    assert fleet.problems() == FAILING
    for replica in replicas[broken_slots:]:
        replica.start()
    fleet.advance(STABLE_S + STEP_S)
    assert fleet.problems() == FAILING * broken_slots


@pytest.mark.shows("T15")
def test_short_outage_that_ends_a_long_run_in_every_slot_is_soon_over(fleet: Fleet) -> None:
    replicas = [Replica(fleet, f"replica-{number}", slots=2).start() for number in range(2)]
    fleet.advance(240)
    for replica in replicas * 3:
        replica.end()
        replica.start()
    assert watch(fleet, 20) == {"failing"}
    fleet.advance(20)
    assert watch(fleet, 20) == {"green"}


@pytest.mark.shows("T15")
def test_slots_whose_commands_keep_dying_together_are_reported_without_a_gap(fleet: Fleet) -> None:
    replicas = [Replica(fleet, f"replica-{number}", slots=3).start() for number in range(3)]
    seen = []
    for _ in range(5):
        seen.append(watch(fleet, 90))
        for replica in replicas:
            replica.end()
            replica.start()
    assert seen == [{"green"}] * 3 + [{"failing"}] * 2


@pytest.mark.parametrize("how", ["kill", "stop"])
@pytest.mark.shows("T13")
def test_slot_that_stays_empty_is_overdue_until_it_is_filled(fleet: Fleet, how: str) -> None:
    _, second = (Replica(fleet, f"replica-{number}", slots=2).start() for number in range(2))
    assert watch(fleet, 200) == {"green"}
    getattr(second, how)()
    assert watch(fleet, 90) == {"green"}
    fleet.advance(40)
    assert watch(fleet, 60) == {"overdue"}
    assert fleet.observer.problems()[0].message == (
        "The command is not running in slot 1. There are too few replicas, because each holds only one slot. "
        "Start another one, or lower --max-leaders."
    )
    Replica(fleet, "replacement", slots=2).start()
    assert watch(fleet, STEP_S) == {"green"}


@pytest.mark.parametrize("has_run_before", [False, True])
@pytest.mark.shows("T13")
def test_first_replica_waits_two_minutes_for_the_second(fleet: Fleet, has_run_before: bool) -> None:
    if has_run_before:
        for replica in [Replica(fleet, f"old-{number}", slots=2).start() for number in range(2)]:
            replica.stop()
        fleet.advance(130)
        assert watch(fleet, 60) == {"dead"}
    Replica(fleet, "first", slots=2).start()
    assert watch(fleet, 110) == {"green"}
    fleet.advance(10)
    assert watch(fleet, 20) == {"overdue"}


@pytest.mark.parametrize("how", ["kill", "stop"])
@pytest.mark.shows("T13")
def test_slow_rollout_without_a_standby_is_no_problem(fleet: Fleet, how: str) -> None:
    replicas = [Replica(fleet, f"old-{number}", slots=3).start() for number in range(3)]
    fleet.advance(200)
    for number, replica in enumerate(replicas):
        getattr(replica, how)()
        assert watch(fleet, 90) == {"green"}
        Replica(fleet, f"new-{number}", slots=3).start()


@pytest.mark.shows("T13")
def test_slot_that_was_removed_is_not_missed(fleet: Fleet) -> None:
    old = [Replica(fleet, f"old-{number}", slots=3).start() for number in range(3)]
    fleet.advance(200)
    for replica in old:
        replica.stop()
    for number in range(2):
        Replica(fleet, f"new-{number}", slots=2).start()
    assert watch(fleet, 200) == {"green"}


@pytest.mark.parametrize(("lifetime_s", "down_s"), [(5, 0), (15, 300), (240, 0)])
@pytest.mark.shows("T13")
def test_command_that_keeps_killing_its_container_pages_without_a_gap(
    fleet: Fleet, lifetime_s: float, down_s: float
) -> None:
    seen = []
    for pid in range(6):
        replica = Replica(fleet, f"pod:{pid}").start()
        seen.append(watch(fleet, lifetime_s))
        replica.kill()
        seen[-1] |= watch(fleet, down_s)
    assert "failing" not in seen[0] | seen[1]
    assert seen[3] | seen[4] | seen[5] <= {"failing", "dead"}
    Replica(fleet, "pod:6").start()
    assert watch(fleet, 20) == {"failing"}
    assert fleet.observer.problems()[0].message.startswith("The command keeps dying together with tenure's process.")
    fleet.advance(2 * (lifetime_s + 10))
    assert watch(fleet, STEP_S) <= {"green", "flapping"}


@pytest.mark.shows("T13")
def test_replicas_that_are_killed_in_turn_and_restarted_page(fleet: Fleet) -> None:
    replicas = [Replica(fleet, f"pod-{number}:0") for number in range(3)]
    seen = []
    for crash in range(12):
        leader = replicas.pop(0).start()
        seen.append(watch(fleet, 15))
        leader.kill()
        replicas.append(Replica(fleet, f"pod-{crash % 3}:{crash + 1}"))
    assert seen[:3] == [{"green"}] * 3
    assert seen[6:] == [{"failing"}] * 6


@pytest.mark.shows("T13")
def test_rollout_that_kills_each_leader_is_no_problem(fleet: Fleet) -> None:
    for replica in [Replica(fleet, f"old-{number}") for number in range(5)]:
        replica.start()
        assert watch(fleet, 10) == {"green"}
        replica.kill()


@pytest.mark.shows("T13")
def test_crashes_after_stable_runs_are_no_problem(fleet: Fleet) -> None:
    for pid in range(4):
        replica = Replica(fleet, f"pod:{pid}").start()
        assert watch(fleet, 10) == {"green"}
        fleet.advance(COMMAND_STABLE_S + 10)
        replica.kill()


@pytest.mark.shows("T13")
def test_command_that_keeps_losing_its_lease_is_only_flapping(fleet: Fleet) -> None:
    replica = Replica(fleet, "replica").start()
    for _ in range(4):
        replica.end(Outcome.LOST)
        replica.start()
    assert watch(fleet, 10) == {"flapping"}

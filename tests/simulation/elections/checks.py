"""Judges a run by the script and by the work's own record of calls. Of tenure's reports, it sees only the health."""

from __future__ import annotations

import math
import re
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from tenure.core.problems import Problem
from tests.simulation.elections.script import (
    BAD_KEY,
    CALL_S,
    HUNG,
    LEASE_S,
    NAME,
    PAUSE_S,
    SICK,
    SLOW_ERRORS,
    SLOW_FAILURE_S,
    TERMINATION_S,
    TIMEOUT_S,
    WORKING,
    Condition,
    Phase,
    Script,
)
from tests.simulation.elections.worker import Entry, Handover, Interruption
from tests.simulation.violation import raise_violations
from tests.support.project_files import read

HEALTH_EVERY_S = 10.0
# Work may pause for this long although no replica is sick.
GAP_S = 20.0
# After a shared outage, work that has failed runs again within this long of its last call's end or timeout.
RETRY_S = 60.0
# The health check must name work that has not been done for this long.
UNNOTICED_S = 90.0
RESUMING_S = 5.0
# After the backend has returned, leases and reports may take this long to be back.
RECONNECTING_S = 30.0
# After a repair or the backend's return, health must be green within this long.
RECOVERY_S = 180.0
# A replica that has failed may wait for this long, or for this many times as long as its attempt took.
FIRST_WAIT_S, FIRST_WAIT_ATTEMPTS = 60.0, 4
LONGEST_WAIT_S, LONGEST_WAIT_ATTEMPTS = 16 * 60.0, 16
# In a shared outage, each worker may make a few attempts in quick succession, and then one in this many seconds.
QUICK_ATTEMPTS = 10
ATTEMPT_EVERY_S = 10.0
# A run goes on for at least this long after the last event, which may yet cause a false alarm.
AFTERMATH_S = 60.0
# A handover sets ``stop`` within this long. A leader polls for requests to step down.
TELLING_S = 5.0
# A worker's clock may be this much faster than the script's.
CLOCK_DRIFT = 0.001
# After these times, code that has been told to stop is a problem, and so is a service without any process.
OVERRUN_S = 60.0
ABANDONED_S = 120.0
# A leader's slot may be without a success for ``late_after``, but at least this long, beyond its pause.
LATE_MIN_S = 120.0
# An endless call shows its success only after this long.
STABLE_S = 30.0
# Four terms that end unplanned within this time are a ticket, which stays for two more at the same pace.
FLAPPING_TERMS, FLAPPING_S = 4, 600.0
# The last report of a process that has died counts for this long.
SILENT_S = 30.0
# The tolerance for the beginning and the end of such a problem.
REPORTING_S = 15.0
# An alert pages once every health check has had a problem of one of these kinds for this long.
_RULES = read("monitoring/problem_alerts.yml")
PAGING_KINDS = tuple("|".join(re.findall(r'kind=~"(.*?)"', _RULES)).split("|"))
PAGE_AFTER_S = 60.0 * int(re.findall(r"alert: TenureUrgentProblem\n.*?for: (\d+)m", _RULES, re.DOTALL)[0])
HISTOGRAM_S = (30, 60, 90, 180, 360, 720, 1440, math.inf)

GREEN = "health is green"
SPREAD = "the keys are spread"
PREFERRED = "the preferred replica leads"


class Health(NamedTuple):
    """The problems that the health check has reported for the work."""

    at: float
    problems: Sequence[str]

    @classmethod
    def of(cls, at: float, problems: Sequence[Problem]) -> Health:
        return cls(at, [f"{each.kind}: {each.message}" for each in problems if each.subject == NAME])

    @property
    def is_urgent(self) -> bool:
        return any(each.startswith(PAGING_KINDS) for each in self.problems)


class Judge:
    """Collects the ``entries`` and the ``health`` of a run, both in the order of their times.

    Attributes:
        freezes: when a worker was suspended, and when it woke up.
        overruns: when a function ignored that it was told to stop, and when it returned.
        repeated_overruns: the same for a function with a pause, by its lease name and token, since keys that were
            acquired together share a token. It begins with a heartbeat.
        kills: when the platform killed a worker whose call had outlasted the grace period.
        harmless_errors: when a healthy replica's call raised all the same, and under which lease name.
        handovers: the shutdowns and step-downs. Preemptions and moves of keys are tenure's own decisions.
        stop_unset_at: for each worker and token, when the function last found that its ``stop`` was not set.
        returns_after_stop: by lease name and token, when a call with a pause completed although ``stop`` was set.
    """

    def __init__(self, script: Script) -> None:
        self.script = script
        self.entries: list[Entry] = []
        self.health: list[Health] = []
        self.freezes: list[tuple[float, float]] = []
        self.overruns: list[tuple[float, float]] = []
        self.repeated_overruns: dict[tuple[str, int], tuple[float, float]] = {}
        self.kills: list[float] = []
        self.harmless_errors: list[tuple[float, str]] = []
        self.interruptions: list[Interruption] = []
        self.handovers: list[Handover] = []
        self.stop_unset_at: dict[tuple[str, int], float] = {}
        self.returns_after_stop: dict[tuple[str, int], float] = {}
        self._counts: Counter[str] = Counter()
        self._replicas = range(len(script.workers))
        self._faults = {each for phase in script.phases for each in phase.conditions if each in SICK}
        # A call that hangs without a timeout ends with the repair.
        self._attempt_s = max((each for each in map(script.attempt_s, self._faults) if each < math.inf), default=0.0)
        # The limits above include the usual pause, call and timeout. A handover may waste one call.
        self._extra_pause_s = script.pause_s - PAUSE_S + 2 * (script.call_s - CALL_S)
        self._late_s = script.pause_s + max(script.timeout_s, LATE_MIN_S)
        self._extra_s = self._extra_pause_s
        if self._faults.intersection(HUNG) or self._attempt_s > SLOW_FAILURE_S:
            self._extra_s += max(0.0, script.timeout_s - TIMEOUT_S)
        self._gap_s = GAP_S + self._extra_pause_s
        self._unnoticed_s = UNNOTICED_S + self._extra_s
        # The last attempt may outlast the repair, and only work that lasts as long again shows that the fault has gone.
        self._recovery_s = RECOVERY_S + self._extra_s + 2 * self._attempt_s

    def is_over(self, now: float) -> bool:
        if now < self.script.calm_at:
            return False
        return not self._missing() or now > self._normal_by()

    def verdict(self) -> Counter[str]:
        """Raise a Violation, or return how much was checked, and how soon the service was back to normal."""
        safety_checks = (self._late_starts(), self._overlaps(), self._interrupted())
        safety = [found for check in safety_checks for found in list(check)[:1]]
        checks = (
            self._not_told(),
            self._stranded(),
            self._not_resumed(),
            self._crowded_out(),
            self._noticed_late(),
            self._forgotten(),
            self._unnoticed(),
            self._unpaged(),
            self._unreported(),
            self._false_alarms(),
            self._moved_by_an_error(),
            self._hammered(),
            self._restless(),
        )
        liveness = [found for check in checks for found in list(check)[:1]]
        if missing := self._missing():
            liveness.append(f"the service has not recovered, which needs that {' and '.join(missing)}")
            liveness.append(f"{self.health[-1]} {self.holders(self.health[-1].at)}")
        raise_violations(*([*found, str(self.script)] if found else [] for found in (safety, liveness)))
        self._counts["calls that succeeded"] = sum(each.done for each in self.entries)
        self._counts["moves"] = len(self.moves())
        self._count_recovery()
        return self._counts

    def moves(self) -> list[float]:
        """Return the times at which a piece of work went to another process."""
        return [after.at for before, after in self._successive() if before.worker != after.worker]

    def holders(self, now: float) -> Counter[str]:
        """Count the pieces of work that each worker was the last to call. A piece that moves is called at once."""
        wanted = self.script.leases_in(Condition.HEALTHY)
        recent = self._between(now - self._gap_s, now)
        return Counter({(each.name, each.slot): each.worker for each in recent if each.name in wanted}.values())

    def recovery_s(self) -> dict[str, float]:
        """Return how long after the last event each sign of normality had returned for good."""
        calm_at = self.script.calm_at
        seconds = dict.fromkeys(self._signs(self.health[-1]), 0.0)
        for before, after in pairwise(self.health):
            if after.at > calm_at:
                seconds |= {sign: after.at - calm_at for sign, holds in self._signs(before).items() if not holds}
        return seconds

    # Safety.

    def _late_starts(self) -> Iterator[str]:
        self._counts["freezes"] += len(self.freezes)
        for entry in self.entries:
            if entry.is_lost:
                yield f"a call began on a lost lease: {entry}"

    def _overlaps(self) -> Iterator[str]:
        for before, after in self._successive():
            if after.token < before.token or (after.token == before.token and after.worker != before.worker):
                yield f"two holders, or a token that fell: {before} and then {after}"

    def _interrupted(self) -> Iterator[str]:
        """Only a timeout or a lost lease interrupts a call, and a lease is only lost for a cause in the script."""
        script = self.script
        for each in self.interruptions:
            self._counts["checks that an interruption has a cause"] += 1
            has_timed_out = script.has_timeout and each.silent_s >= script.timeout_s * (1 - CLOCK_DRIFT)
            since = each.at - each.silent_s
            was_frozen = any(began <= each.at and since <= ended + LEASE_S for began, ended in self.freezes)
            if not each.is_lost:
                yield f"a call that holds its lease was interrupted: {each}"
            elif not (has_timed_out or was_frozen or self._is_backend_down(since, each.at)):
                yield f"a call lost its lease without a cause: {each}"

    # The work gets done.

    def _not_told(self) -> Iterator[str]:
        for handover in self.handovers:
            for (worker, token), unset_at in self.stop_unset_at.items():
                if worker == handover.worker and handover.token in (None, token):
                    self._counts["checks that a handover sets stop"] += 1
                    if unset_at > handover.at + TELLING_S:
                        yield f"stop is not set at {unset_at:.0f} s, after {handover}"

    def _stranded(self) -> Iterator[str]:
        for now in range(int(GAP_S), int(self.health[-1].at), 2):
            # A replica that has just left or been repaired may still be the cause of a delay.
            recently = now - self._unnoticed_s - self._attempt_s
            recent = [each for replica in self._replicas for each in self._conditions(replica, recently, now)]
            since = now - self._gap_s - sum(map(self._delay_s, recent))
            if since < 0 or self._is_backend_down(since, now) or self._is_interrupted_twice(since, now):
                continue
            if able := [replica for replica in self._replicas if self._is_able(replica, since, now)]:
                self._counts["checks that work is done"] += 1
                for name in self._undone(able, since, now):
                    if name != f"{NAME}/{BAD_KEY}" or since >= self._bad_key_is_avoided_until():
                        yield f"a healthy replica could do {name}, but nobody did from {since:.0f} to {now} s"

    def _bad_key_is_avoided_until(self) -> float:
        """Return when the repaired replicas' backoffs end, if one key has failed everywhere and then only in one.

        A backoff doubles when it has run out, so it is at most one first wait longer than the outage so far.
        """
        for outage, after in pairwise(self.script.phases):
            if outage.is_shared_outage and Condition.RAISES_FOR_ONE_KEY in after.conditions:
                return outage.ended + min(LONGEST_WAIT_S, outage.ended - outage.began + FIRST_WAIT_S)
        return -math.inf

    def _is_interrupted_twice(self, since: float, until: float) -> bool:
        """Return whether long passes were ended twice in a period. ``_unnoticed`` expects an alarm then."""
        script = self.script
        restarts = Counter(each.replica for each in script.restarts if since - TERMINATION_S <= each.at <= until)
        # A pass that does not check ``stop`` only ends early if the platform kills it.
        interruptions = max(restarts.values(), default=0)
        if script.is_cut_short:
            interruptions += sum(since <= at <= until for at in script.step_downs)
            if script.kind in ("ranked", "group"):
                # The preferred replica takes the work back.
                interruptions *= 2
        elif script.call_s <= TERMINATION_S:
            return False
        return script.has_steps and interruptions > 1

    def _delay_s(self, condition: Condition) -> float:
        """Return for how long a replica in this condition may hold up the work, however many workers it has."""
        if condition is Condition.CRASHES:
            return 4 * LEASE_S
        return LEASE_S + 5 + self.script.attempt_s(condition) if condition in SICK else 0.0

    def _is_able(self, replica: int, since: float, until: float) -> bool:
        """A replica that has just been repaired may be in the pause before its next attempt."""
        if self._conditions(replica, until - RETRY_S, until).intersection(SICK):
            return False
        return self._conditions(replica, since, until).issubset(WORKING)

    def _not_resumed(self) -> Iterator[str]:
        script = self.script
        for outage, after in pairwise(script.phases):
            failed = self._failed_calls(outage)
            if not failed or Condition.HEALTHY not in after.conditions:
                continue
            fault = outage.conditions[0]
            ended = outage.ended
            if fault not in HUNG:
                ended = max(ended, failed[-1].at + script.attempt_s(fault))
            if fault is Condition.RAISES_TOO_LATE and script.kind != "supervisor":
                ended = max(ended, self._enough_workers_at(failed))
            due = ended + script.call_s + (self._held_up_s(fault) if fault in after.conditions else RETRY_S)
            due = max(due, self._bad_key_is_avoided_until() + script.call_s + GAP_S)
            if due == math.inf or self._is_backend_down(outage.ended, due):
                continue
            self._counts["checks that work resumes after a shared outage"] += 1
            able = [replica for replica in self._replicas if after.conditions[replica] is Condition.HEALTHY]
            for name in sorted({each.name for each in failed}):
                by = due
                has_failed_again = any(outage.ended < at < due and each == name for at, each in self.harmless_errors)
                if has_failed_again and fault in after.conditions:
                    # Nothing tells the repaired replica from the broken one, which therefore gets another turn.
                    by += script.attempt_s(fault)
                if script.kind == "supervisor" and script.is_blocking and fault in SLOW_ERRORS:
                    by += max(0.0, self._thread_returns_at(name, able, failed) - ended)
                if name in self._undone(able, outage.ended, by):
                    yield f"the outage ended at {outage.ended:.0f} s, but {name} has not run again by {by:.0f} s"

    def _thread_returns_at(self, name: str, replicas: Sequence[int], failed: Sequence[Entry]) -> float:
        """Return when one of these replicas can first take a key again, if its timed-out calls block all of them."""
        prefixes = tuple(f"replica-{replica}:" for replica in replicas)
        began = {each.worker: each.at for each in failed if each.name == name and each.worker.startswith(prefixes)}
        if len(began) < sum(self.script.workers[replica] for replica in replicas):
            return 0.0
        return min(began.values()) + self.script.slow_failure_s

    def _held_up_s(self, fault: Condition) -> float:
        """Return for how long a replica that stays broken may keep the work from one that has been repaired."""
        attempt_s = self.script.attempt_s(fault)
        if self.script.kind == "supervisor" and fault in SLOW_ERRORS:
            # A key moves after its second error, and the third call may begin before the others have heard of it.
            return max(RETRY_S + attempt_s, 2 * attempt_s + GAP_S)
        return RETRY_S + attempt_s

    def _enough_workers_at(self, failed: Sequence[Entry]) -> float:
        """Return when each slot has a worker whose last call has ended. A timeout frees the lease, but no worker."""
        busy_until = {each.worker: each.at + self.script.slow_failure_s for each in failed}
        idle = [0.0] * (sum(self.script.workers) - len(busy_until))
        return max(sorted([*idle, *busy_until.values()])[: self.script.slots])

    def _crowded_out(self) -> Iterator[str]:
        """Keys that hang everywhere may hold up the others only until their first timeout."""
        script = self.script
        if not script.hung_keys:
            return
        began, ended, _ = script.phases[-2]
        for since in range(int(began + self._delay_s(Condition.HANGS)), int(ended - self._gap_s), 2):
            self._counts["checks that hung keys leave room"] += 1
            for name in self._undone(self._replicas, since, since + self._gap_s):
                if name.removeprefix(f"{NAME}/") not in script.hung_keys:
                    yield f"hung keys keep {name} from being served after {since} s"

    # The health check tells the truth.

    def _unnoticed(self) -> Iterator[str]:
        """Each slot of a leader succeeds in time or is reported. An outage of the backend restarts that time."""
        if self.script.kind == "supervisor":
            return
        allowed_s = self._overdue_after_s()
        for now, problems in self.health:
            if now >= allowed_s and self._idle_slots(now - allowed_s, now + RESUMING_S):
                self._counts["checks that a slot without a success is reported"] += 1
                if not problems and not self._is_backend_down(now - allowed_s, now):
                    yield f"health is green at {now:.0f} s, although a slot has not succeeded for {allowed_s:.0f} s"

    def _overdue_after_s(self) -> float:
        """Return for how long a slot or a key may be without a success, whatever the cause."""
        script = self.script
        # Two calls may have been interrupted just before they would have ended, or been late.
        longest_s = max([script.call_s, *(min(script.attempt_s(each), script.timeout_s) for each in self._faults)])
        if script.has_steps:
            longest_s = max(longest_s, self._attempt_s)
        if script.kind == "supervisor":
            # The call that was running when the trouble began is not recorded, and each takeover counts as calling.
            return self._late_s + 3 * (longest_s + GAP_S) + REPORTING_S
        return self._late_s + 2 * longest_s + REPORTING_S

    def _unpaged(self) -> Iterator[str]:
        """Work that stays undone wakes somebody. A ticket or a green moment restarts the alert's delay."""
        allowed_s = self._overdue_after_s() + PAGE_AFTER_S
        calm_at = 0.0
        for health in self.health:
            now = health.at
            if not health.is_urgent:
                calm_at = now
            if now < allowed_s or self._is_backend_down(now - allowed_s, now):
                continue
            if self.script.kind == "supervisor":
                is_undone = bool(self._undone(self._replicas, now - allowed_s, now + RESUMING_S + self.script.call_s))
            else:
                is_undone = self._idle_slots(now - allowed_s, now + RESUMING_S) > 0
            if is_undone:
                self._counts["checks that undone work pages"] += 1
                if now - calm_at <= PAGE_AFTER_S:
                    yield f"nobody is paged at {now:.0f} s, although work has not been done for {allowed_s:.0f} s"

    def _noticed_late(self) -> Iterator[str]:
        """Errors, hangs and quick crashes are reported sooner, unless something hides their cause."""
        script = self.script
        if not self._faults.difference([Condition.CRASHES_SLOWLY]) and script.has_steps:
            return
        if self._faults == {Condition.KILLED_BY_ONE_KEY}:
            return
        # A service whose only worker is being replaced has been stopped on purpose.
        hidden_s = HEALTH_EVERY_S if sum(script.workers) == 1 else 0.0
        if self._faults.intersection((*HUNG, *SLOW_ERRORS)):
            # The time of a slow call is lost if its worker is replaced before the call has failed or is late.
            # ``_forgotten`` checks that a failure which has been reported is not.
            hidden_s = self._unnoticed_s
        for now, problems in self.health:
            since = now - self._unnoticed_s
            if any(0 <= now - each.at < hidden_s for each in script.restarts) or self._is_refilling(since, now):
                continue
            if since >= 0 and not self._is_backend_down(since, now):
                # After a repair, health may turn green just before the next call ends.
                for name in self._undone(self._replicas, since, now + RESUMING_S + script.call_s):
                    self._counts["checks that undone work is reported"] += 1
                    if not problems:
                        yield f"health is green at {now:.0f} s, although {name} is not being done"

    def _forgotten(self) -> Iterator[str]:
        """Once a key that times out everywhere has been reported, no restart makes the health check pass."""
        script = self.script
        if script.kind != "supervisor" or not script.has_timeout:
            return
        for phase in script.phases:
            if not phase.is_shared_outage or phase.conditions[0] not in HUNG:
                continue
            during = [each for each in self.health if phase.began < each.at < phase.ended]
            reported_at = min((each.at for each in during if "has failed or hung" in str(each)), default=math.inf)
            for now, problems in during:
                if now > reported_at and not self._is_backend_down(reported_at - RECONNECTING_S, now):
                    self._counts["checks that a restart does not hide a hung key"] += 1
                    if not problems:
                        yield f"health is green at {now:.0f} s, although a key has hung since {reported_at:.0f} s"

    def _is_refilling(self, since: float, until: float) -> bool:
        """When one slot of a group recovers from a shared outage, the failures in the other are counted afresh."""
        ends = [each.ended for each in self.script.phases if each.is_shared_outage]
        has_just_ended = any(since - RETRY_S - self._attempt_s <= each <= until for each in ends)
        return self.script.slots > 1 and has_just_ended and any(each.done for each in self._between(since, until))

    def _overdue(self) -> Iterator[tuple[float, float, str]]:
        """Return from when until when something has lasted long enough to be a problem. Some periods are empty."""
        script = self.script
        for began, ended in (*self.overruns, *self.repeated_overruns.values()):
            yield began + OVERRUN_S, ended, "a function does not stop"
        for phase in script.phases:
            if set(phase.conditions) == {Condition.ABSENT}:
                yield phase.began + ABANDONED_S, phase.ended, "all processes have stopped"

    def _unreported(self) -> Iterator[str]:
        for began, ended, what in self._overdue():
            for now, problems in self.health:
                if began + REPORTING_S <= now < ended:
                    self._counts[f"checks that health is red when {what}"] += 1
                    if not problems:
                        yield f"health is green at {now:.0f} s, although {what}"

    def _is_overdue(self, now: float) -> bool:
        periods = [(began, ended) for began, ended, _ in self._overdue() if began < ended]
        for began, ended in periods:
            # A killed process cannot take back its report.
            was_killed = any(0 <= at - ended < REPORTING_S for at in self.kills)
            if began - REPORTING_S <= now < ended + REPORTING_S + (SILENT_S if was_killed else 0.0):
                return True
        return False

    def _is_really_late(self, now: float) -> bool:
        """Return whether a slot is late because it had no process, or because two of its passes were interrupted."""
        script = self.script
        if script.kind == "supervisor":
            return False
        # The first success of an endless call is not known at once.
        known_at = now - REPORTING_S - (STABLE_S if script.is_endless else 0.0)
        for slot in range(script.slots):
            entries = [each for each in self._between(0.0, known_at) if each.slot == slot]
            done_at = max((each.at + script.pause_s for each in entries if self._counts_as_success(each)), default=0.0)
            if now < done_at + max(script.timeout_s, LATE_MIN_S) - REPORTING_S:
                continue
            done_at -= script.pause_s
            calls = sum(each.slot == slot and not each.done for each in self._between(done_at + CALL_S / 2, now))
            has_returned_after_stop = any(each.done and each.at > done_at + CALL_S / 2 for each in entries)
            is_interrupted_twice = calls > 2 and (has_returned_after_stop or self._is_interrupted_twice(done_at, now))
            if is_interrupted_twice or self._has_too_few_workers(done_at, now):
                self._counts["alarms that are allowed because the work is late"] += 1
                return True
        return False

    def _counts_as_success(self, entry: Entry) -> bool:
        """A call that returns after its ``stop`` was set is no success, because tenure cannot tell how far it got."""
        return entry.done and entry.at < self.returns_after_stop.get((entry.name, entry.token), math.inf) - CALL_S

    def _has_too_few_workers(self, since: float, until: float) -> bool:
        script = self.script
        present = [each for each in self._replicas if Condition.ABSENT not in self._conditions(each, since, until)]
        return sum(script.workers[each] for each in present) < script.slots

    def _has_just_flapped(self, now: float) -> bool:
        """Return whether recycling has killed leaders so slowly that their ticket outlasts the usual recovery."""
        script = self.script
        lasts_s = 2 * FLAPPING_S / (FLAPPING_TERMS - 1)
        # A long call that does not check ``stop`` is killed at each shutdown, and that is a crash like any other.
        kills = [at for at in self.kills if at <= now][-FLAPPING_TERMS:]
        checks_stop = script.is_endless or script.is_cut_short
        is_killed_often = len(kills) == FLAPPING_TERMS and kills[-1] - kills[0] <= FLAPPING_S + LEASE_S
        if not checks_stop and is_killed_often and now <= kills[-1] + LEASE_S + lasts_s:
            return True
        if not (script.restarts and self._faults.intersection(HUNG)):
            return False
        terms = {each.token for each in self._between(script.repaired_at - FLAPPING_S, script.repaired_at)}
        return len(terms) >= FLAPPING_TERMS and now <= script.repaired_at + LEASE_S + lasts_s

    def _false_alarms(self) -> Iterator[str]:
        """Only a sick replica or a backend that is down is a cause for alarm, and not for long after it has gone."""
        for now, problems in self.health:
            if self._is_overdue(now) or self._is_really_late(now):
                continue
            recent = {each for one in self._replicas for each in self._conditions(one, now - self._recovery_s, now)}
            if not recent.intersection(SICK) and not self._is_backend_down(now - RETRY_S, now + HEALTH_EVERY_S):
                self._counts["checks for false alarms"] += 1
                for problem in problems:
                    if not (problem.startswith("flapping") and self._has_just_flapped(now)):
                        yield f"a false alarm at {now:.0f} s: {problem}"

    # A failure does not get worse through tenure.

    def _moved_by_an_error(self) -> Iterator[str]:
        """A single error is retried in place, unless it has ended a leader's endless function."""
        script = self.script
        has_other_causes = self._faults or script.restarts or script.backend_outages
        if has_other_causes or (script.is_endless and script.kind != "supervisor"):
            return
        for at in self.moves():
            if at >= script.error_every_s:
                yield f"a single error has moved the work at {at:.0f} s"

    def _hammered(self) -> Iterator[str]:
        script = self.script
        workers = sum(script.workers)
        per_s = workers / ATTEMPT_EVERY_S
        if script.kind == "supervisor":
            # It repeats a call after its usual pause, if that is shorter, but at most once a second.
            pause_s = math.inf if script.is_endless else max(1.0, script.pause_s)
            per_s = 1 / min(pause_s, ATTEMPT_EVERY_S)
        for phase in script.phases:
            seconds = phase.ended - phase.began
            for name, attempts in Counter(each.name for each in self._failed_calls(phase)).items():
                self._counts["checks of the rate of attempts"] += 1
                if attempts > QUICK_ATTEMPTS * (workers + len(script.restarts)) + per_s * seconds:
                    yield f"too many attempts: {name} was called {attempts} times in an outage of {seconds:.0f} s"

    def _restless(self) -> Iterator[str]:
        """Keys that raise everywhere settle down. A timeout, a restart, a crash and an outage all end leases."""
        script = self.script
        if script.kind != "supervisor" or script.restarts or script.backend_outages:
            return
        if Condition.KILLED_BY_ONE_KEY in self._faults:
            return
        for phase in script.phases:
            keys = {each.name for each in self._failed_calls(phase)}
            if keys and script.attempt_s(phase.conditions[0]) < script.timeout_s:
                self._counts["checks that failing keys settle"] += 1
                # After each of its waits, which double, a process may try a key and give it back.
                waits = 1 + math.log2(1 + (phase.ended - phase.began) / FIRST_WAIT_S)
                moves = sum(phase.began <= at < phase.ended for at in self.moves())
                if moves > 2 * waits * sum(script.workers) * len(keys):
                    yield f"failing work keeps moving: {len(keys)} keys moved {moves} times"

    # In the end, everything is as it was before.

    def _signs(self, health: Health) -> dict[str, bool]:
        """Return which signs of normality held at the time of a health check."""
        script = self.script
        present = [each for each in self._replicas if script.phases[-1].conditions[each] is Condition.HEALTHY]
        holders = self.holders(health.at)
        signs = {GREEN: not health.problems or self._has_too_few_workers(health.at, health.at)}
        if script.kind == "supervisor":
            workers = sum(script.workers[each] for each in present)
            share, left_over = divmod(script.keys, workers)
            even = [share] * (workers - left_over) + [share + 1] * left_over
            signs[SPREAD] = sorted(holders.values()) == [each for each in even if each]
        elif script.kind in ("ranked", "group"):
            signs[PREFERRED] = any(each.startswith(f"replica-{present[0]}:") for each in holders)
        return signs

    def _missing(self) -> list[str]:
        """Return what the last two health checks lack for the run to end."""
        script = self.script
        events = (*script.restarts, *script.step_downs, *script.backend_outages, *script.freezes)
        has_had_events = events or script.error_every_s < math.inf
        if len(self.health) < 2 or self.health[-2].at < script.calm_at + (AFTERMATH_S if has_had_events else 0.0):
            return ["more time passes"]
        before, last = self.health[-2:]
        missing = {sign for each in (before, last) for sign, holds in self._signs(each).items() if not holds}
        if self._undone(self._replicas, max(script.repaired_at, before.at - self._extra_pause_s), last.at):
            missing.add("all work is done")
        return sorted(missing)

    def _normal_by(self) -> float:
        """The waits grow only for a replica that fails while another does better."""
        script = self.script
        wait_s = 0.0
        if any(set(each.conditions).intersection(SICK) and not each.is_shared_outage for each in script.phases):
            wait_s = max(LONGEST_WAIT_S, LONGEST_WAIT_ATTEMPTS * self._attempt_s)
        elif self._faults:
            # A wait may have doubled once, if it ran out during the attempts of the others.
            wait_s = 2 * max(FIRST_WAIT_S, FIRST_WAIT_ATTEMPTS * self._attempt_s)
            if script.kind == "supervisor" and self._attempt_s >= SLOW_FAILURE_S:
                # A process whose slow keys have all moved does not fail during its wait, so that doubles again.
                outage_s = max(each.ended - each.began for each in script.phases if each.is_shared_outage)
                wait_s = max(wait_s, min(LONGEST_WAIT_S, outage_s))
        elif script.has_timeout and any(ended - began > OVERRUN_S for began, ended in self.overruns):
            # A function that does not stop sends no heartbeats either, so it has timed out.
            wait_s = FIRST_WAIT_ATTEMPTS * script.timeout_s
        return script.calm_at + self._recovery_s + wait_s

    def _count_recovery(self) -> None:
        """Add to the histograms of ``--summary``, if the last event was the end of a shared outage."""
        script = self.script
        outage = script.phases[-2]
        if script.calm_at != outage.ended or not self._failed_calls(outage):
            return
        fault = outage.conditions[0]
        cause = "hangs or slow errors" if fault in HUNG or script.attempt_s(fault) > SLOW_FAILURE_S else "errors"
        for sign, seconds in self.recovery_s().items():
            limit_s = next(each for each in HISTOGRAM_S if seconds <= each)
            self._counts[f"after a shared outage with {cause}, {sign} within {limit_s:4} s"] += 1

    # Reading the script and the record.

    def _between(self, since: float, until: float) -> list[Entry]:
        at = attrgetter("at")
        return self.entries[bisect_left(self.entries, since, key=at) : bisect_right(self.entries, until, key=at)]

    def _successive(self) -> Iterator[tuple[Entry, Entry]]:
        for before, after in pairwise(sorted(self.entries, key=lambda each: (each.name, each.slot))):
            if (before.name, before.slot) == (after.name, after.slot):
                yield before, after

    def _failed_calls(self, phase: Phase) -> list[Entry]:
        """Return the beginnings of the calls that a shared outage has hit. Other phases have none."""
        if not phase.is_shared_outage:
            return []
        has_bad_key = phase.conditions[0] in (Condition.RAISES_FOR_ONE_KEY, Condition.KILLED_BY_ONE_KEY)
        keys = (BAD_KEY,) if has_bad_key else self.script.hung_keys
        calls = [each for each in self._between(phase.began, phase.ended) if not each.done]
        return [each for each in calls if not keys or each.name.removeprefix(f"{NAME}/") in keys]

    def _conditions(self, replica: int, since: float, until: float) -> set[Condition]:
        return {each.conditions[replica] for each in self.script.phases if each.began <= until and since < each.ended}

    def _is_backend_down(self, since: float, until: float) -> bool:
        return any(began <= until and since < ended + RECONNECTING_S for began, ended in self.script.backend_outages)

    def _idle_slots(self, since: float, until: float) -> int:
        """Count the slots of a leader that have not succeeded in a period, however many workers there are."""
        return self.script.slots - len({each.slot for each in self._between(since, until) if each.done})

    def _undone(self, replicas: Sequence[int], since: float, until: float) -> list[str]:
        """Return the work that these replicas wanted and had workers for during a whole period, and did not do."""
        script = self.script
        workers: Counter[str] = Counter()
        for replica in replicas:
            lists = [set(script.leases_in(each)) for each in self._conditions(replica, since, until)]
            workers.update(dict.fromkeys(set.intersection(*lists), script.workers[replica]))
        slots = Counter(name for name, _ in {(one.name, one.slot) for one in self._between(since, until) if one.done})
        return sorted(name for name, count in workers.items() if slots[name] < min(count, script.slots))

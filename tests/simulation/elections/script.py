"""Draws what happens to the replicas of a service. The simulation and real processes play the same scripts."""

from __future__ import annotations

import enum
import math
import random
from dataclasses import dataclass, replace
from typing import NamedTuple

LEADER_KINDS = ("ranked", "weighted", "group", "plain")
KINDS = (*LEADER_KINDS, "supervisor")
NAME = "work"
LEASE_S = 10.0
PAUSE_S = 2.0
# The usual timeout of the work. In a script without timeouts, this is ``late_after``.
TIMEOUT_S = 15.0
CALL_S = 0.3
SLOW_FAILURE_S = 10.0
SLOW_STOP_S = 60.0
SLOW_CRASH_S = 200.0
RESTART_S = 3.0
# A worker that is still closing after this long is killed, as in Kubernetes.
TERMINATION_S = 30.0
BAD_KEY = "key-1"


class Condition(enum.Enum):
    HEALTHY = "is healthy"
    ABSENT = "is absent"
    OTHER_KEYS = "lists other keys"
    RAISES = "raises at once"
    RAISES_SLOWLY = "raises after a connect timeout"
    RAISES_FOR_ONE_KEY = "raises for one key"
    HANGS = "hangs and cannot be cancelled"
    HANGS_UNTIL_CANCELLED = "hangs until it is cancelled"
    STOPS_SLOWLY = "hangs, and takes a minute to stop"
    BLOCKED = "blocks its event loop"
    CRASHES = "crashes whenever it works"
    CRASHES_SLOWLY = "runs out of memory late in each call"
    KILLED_BY_ONE_KEY = "runs out of memory in each call for one key"
    RAISES_TOO_LATE = "raises only after the timeout, and cannot be cancelled"
    RETURNS = "returns from its endless function"


class StopUse(enum.Enum):
    """What a function with a pause does about ``stop``."""

    LACKS = "lacks it"
    IGNORES = "takes it, and ignores it"
    CHECKS = "checks it every second, and saves no progress"


WORKING = (Condition.HEALTHY, Condition.OTHER_KEYS)
HUNG = (Condition.HANGS, Condition.HANGS_UNTIL_CANCELLED, Condition.STOPS_SLOWLY, Condition.BLOCKED)
SLOW_ERRORS = (Condition.RAISES_SLOWLY, Condition.RAISES_TOO_LATE)
SLOW_CRASHES = (Condition.CRASHES_SLOWLY, Condition.KILLED_BY_ONE_KEY)
SICK = tuple(each for each in Condition if each not in (*WORKING, Condition.ABSENT))
_ABOUT_KEYS = (Condition.OTHER_KEYS, Condition.RAISES_FOR_ONE_KEY)


class Phase(NamedTuple):
    """The condition of each replica between two times, in seconds since the start."""

    began: float
    ended: float
    conditions: tuple[Condition, ...]

    @property
    def is_shared_outage(self) -> bool:
        """Return whether all replicas are sick in the same way."""
        return len(set(self.conditions)) == 1 and self.conditions[0] in SICK


class Restart(NamedTuple):
    """The oldest ``workers`` of a replica close in an orderly way, and are replaced under the same host name."""

    at: float
    replica: int
    workers: int


class Freeze(NamedTuple):
    """The next worker whose call succeeds after ``at`` is suspended, just before that call ends or just after."""

    at: float
    seconds: float
    in_work: bool


@dataclass(frozen=True)
class Script:
    """A service and its life. In the last phase, which has no end, every replica has been repaired.

    Attributes:
        workers: the number of processes of each replica. Earlier replicas have a better rank and a higher weight.
        hung_keys: if there are any, the calls for other keys never hang.
        call_s: how long a call takes to succeed.
        slow_failure_s: how long a call takes to raise slowly.
        slow_crash_s: how long a call takes to run out of memory.
        is_endless: the function has its own loop, and sleeps for ``pause_s`` itself.
        heartbeat_comes_first: an endless function sends it before each call, and otherwise after.
        has_steps: a repeated call that is slow to succeed or to fail sends heartbeats meanwhile.
        stop_use: applies to a function with a pause. An endless one always takes ``stop``.
        error_every_s: until the last phase, a single healthy call raises this long after the previous one did.
        step_downs: when an operator asks a leader to step down.
        backend_outages: when tenure's own backend goes down, and when it returns.
        sleeps_plainly: an endless function checks ``stop`` only before it sleeps, and begins another call afterwards.
        ignores_stop_from: an endless function that is told to stop after this time goes on until the last phase.
        ignores_stop_in_loop: it does so in its usual loop, with heartbeats. Otherwise nothing can interrupt it.
    """

    kind: str
    workers: tuple[int, ...]
    phases: tuple[Phase, ...]
    has_timeout: bool = True
    keys: int = 12
    concurrency: int | None = None
    pause_s: float = PAUSE_S
    timeout_s: float = TIMEOUT_S
    hung_keys: tuple[str, ...] = ()
    call_s: float = CALL_S
    slow_failure_s: float = SLOW_FAILURE_S
    slow_crash_s: float = SLOW_CRASH_S
    is_endless: bool = False
    heartbeat_comes_first: bool = True
    has_steps: bool = False
    stop_use: StopUse = StopUse.LACKS
    sleeps_plainly: bool = False
    # Only the simulation plays the following.
    is_blocking: bool = False
    error_every_s: float = math.inf
    restarts: tuple[Restart, ...] = ()
    step_downs: tuple[float, ...] = ()
    backend_outages: tuple[tuple[float, float], ...] = ()
    freezes: tuple[Freeze, ...] = ()
    ignores_stop_from: float = math.inf
    ignores_stop_in_loop: bool = False

    @property
    def slots(self) -> int:
        return 2 if self.kind == "group" else 1

    @property
    def is_cut_short(self) -> bool:
        """Return whether a function with a pause gives up its call at a handover."""
        return not self.is_endless and self.stop_use is StopUse.CHECKS

    @property
    def repaired_at(self) -> float:
        return self.phases[-1].began

    @property
    def calm_at(self) -> float:
        """Return the time after which nothing more happens to the service."""
        returns = [ended for _, ended in self.backend_outages]
        return max([self.repaired_at, *returns, *self.step_downs, *(each.at for each in self.restarts)])

    def attempt_s(self, condition: Condition) -> float:
        """Return how long a call in this condition takes to fail or to time out."""
        timeout_s = self.timeout_s if self.has_timeout else math.inf
        if condition in SLOW_ERRORS:
            return min(self.slow_failure_s, timeout_s)
        if condition in SLOW_CRASHES:
            return self.slow_crash_s
        return timeout_s if condition in HUNG else 0.0

    def phase_at(self, now: float) -> Phase:
        return next(each for each in self.phases if now < each.ended)

    def starts(self) -> list[tuple[float, int]]:
        """Return the time and the replica of each worker's start, apart from restarts after a crash."""
        starts = []
        for replica, count in enumerate(self.workers):
            before = Condition.ABSENT
            for phase in self.phases:
                if before is Condition.ABSENT and phase.conditions[replica] is not Condition.ABSENT:
                    starts += [(phase.began, replica)] * count
                before = phase.conditions[replica]
        return sorted(starts)

    def keys_in(self, condition: Condition) -> list[str]:
        numbers = range(1, self.keys + 3) if condition is Condition.OTHER_KEYS else range(self.keys)
        return [f"key-{number}" for number in numbers]

    def leases_in(self, condition: Condition) -> list[str]:
        """Return the lease names of the work that a replica in this condition wants to be done."""
        if condition is Condition.ABSENT:
            return []
        if self.kind == "supervisor":
            return [f"{NAME}/{key}" for key in self.keys_in(condition)]
        return [NAME]

    def __str__(self) -> str:
        lines = [f"{self.kind}: {self.workers=} {self.has_timeout=} {self.keys=} {self.concurrency=} {self.has_steps=}"]
        lines += [f"{self.pause_s=} {self.timeout_s=} {self.hung_keys=} {self.call_s=} {self.slow_failure_s=}"]
        lines += [f"{self.error_every_s=} {self.backend_outages=} {self.restarts=} {self.freezes=}"]
        lines += [f"{self.is_endless=} {self.is_blocking=} {self.heartbeat_comes_first=} {self.ignores_stop_from=}"]
        lines += [f"{self.step_downs=} {self.slow_crash_s=} {self.sleeps_plainly=} {self.ignores_stop_in_loop=}"]
        lines += [f"{self.stop_use=}"]
        lines += [f"{each.began:6.0f} s: {' | '.join(one.value for one in each.conditions)}" for each in self.phases]
        return "\n".join(lines).replace("self.", "")


def phases_of(*steps: tuple[float, tuple[Condition, ...]]) -> tuple[Phase, ...]:
    """Turn durations and conditions into phases, and add the repair."""
    phases = []
    now = 0.0
    for seconds, conditions in steps:
        phases.append(Phase(now, now + seconds, conditions))
        now += seconds
    repaired = tuple(each if each is Condition.ABSENT else Condition.HEALTHY for each in phases[-1].conditions)
    return (*phases, Phase(now, math.inf, repaired))


def draw_script(kind: str, seed: int, *, changes: int = 4, long_s: float = 130.0) -> Script:
    """Draw up to ``changes`` changes. The last one lasts for ``long_s``, and most others are soon overtaken."""
    draw = random.Random(f"{kind} {seed}")
    workers = tuple(draw.choice((1, 1, 2, 3, 4, 4)) for _ in range(draw.choice((2, 3, 3))))
    possible = [each for each in Condition if kind == "supervisor" or each not in _ABOUT_KEYS]
    for drawn_by_other_profiles in (Condition.RETURNS, Condition.RAISES_TOO_LATE, *SLOW_CRASHES):
        possible.remove(drawn_by_other_profiles)
    conditions = [Condition.HEALTHY] * len(workers)
    if draw.random() < 0.3:
        conditions[draw.randrange(len(workers))] = Condition.ABSENT
    steps = [(draw.uniform(8, 15), tuple(conditions))]
    for remaining in reversed(range(draw.randint(1, changes))):
        # The first replica is the most likely to have the work.
        replica = draw.choice((0, *range(len(workers))))
        if conditions[replica] is not Condition.HEALTHY and draw.random() < 0.4:
            conditions[replica] = Condition.HEALTHY
        else:
            conditions[replica] = draw.choice([each for each in possible if each is not conditions[replica]])
        if set(conditions) == {Condition.ABSENT}:
            conditions[replica] = Condition.HEALTHY
        is_long = not remaining or draw.random() < 0.25
        steps.append((long_s if is_long else draw.uniform(1, 30), tuple(conditions)))
    has_timeout = draw.random() < 0.75
    keys, concurrency = draw.choice((3, 8, 12)), draw.choice((None, 2, 8))
    return Script(kind, workers, phases_of(*steps), has_timeout, keys, concurrency, is_endless=kind != "supervisor")


def draw_slow_script(seed: int) -> Script:
    """Draw a small service whose timeout, and perhaps its pause, is longer than any of tenure's fixed times."""
    draw = random.Random(f"slow {seed}")
    kind = draw.choice(("ranked", "plain", "supervisor", "supervisor"))
    pause_s = draw.choice((PAUSE_S, 60.0, 300.0)) if kind == "supervisor" else PAUSE_S
    timeout_s = draw.choice((60.0, 120.0, 300.0))
    script = draw_script(kind, seed, changes=2, long_s=130 + pause_s + timeout_s)
    workers = tuple(min(count, 2) for count in script.workers)
    return replace(script, workers=workers, pause_s=pause_s, timeout_s=timeout_s)


def draw_tenants_script(seed: int) -> Script:
    """Draw a supervisor that hangs for the same keys on every replica. They could take all the permits of a process."""
    draw = random.Random(f"tenants {seed}")
    workers = draw.choice(((1,), (1, 1), (2, 1), (1, 1, 1)))
    concurrency = draw.choice((2, 4))
    timeout_s = draw.choice((TIMEOUT_S, 90.0))
    fault = draw.choice((Condition.HANGS, Condition.HANGS_UNTIL_CANCELLED))
    phases = phases_of((10, (Condition.HEALTHY,) * len(workers)), (130 + 3 * timeout_s, (fault,) * len(workers)))
    hung = tuple(f"key-{number}" for number in range(concurrency))
    return Script("supervisor", workers, phases, keys=8, concurrency=concurrency, timeout_s=timeout_s, hung_keys=hung)

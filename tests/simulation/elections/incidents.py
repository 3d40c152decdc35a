"""Draws incidents that are no replica's fault: shared outages, and the routine of a healthy service."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from tests.simulation.elections.script import KINDS, PAUSE_S, Condition, Restart, Script, phases_of

BEFORE_S = 40.0
# A script without a shared outage lasts this long.
ROUTINE_S = 400.0

# Adds something to a script, at times before its last phase.
Incident = Callable[[Script, random.Random], Script]


def healthy(kind: str, workers: tuple[int, ...], seconds: float = ROUTINE_S) -> Script:
    phases = phases_of((seconds, (Condition.HEALTHY,) * len(workers)))
    return Script(kind, workers, phases, timeout_s=60.0, is_endless=kind != "supervisor")


def with_outage(script: Script, fault: Condition, seconds: float, *, stays_broken: int | None = None) -> Script:
    """Let the work fail on all replicas. One of them may go on failing while the others have time to take over."""
    replicas = range(len(script.workers))
    steps = [(BEFORE_S, tuple(Condition.HEALTHY for _ in replicas)), (seconds, tuple(fault for _ in replicas))]
    if stays_broken is not None:
        after = tuple(fault if each == stays_broken else Condition.HEALTHY for each in replicas)
        broken_s = 120 + 2 * min(script.attempt_s(fault), script.timeout_s)
        if fault is Condition.RAISES_FOR_ONE_KEY:
            # The others take the key when their backoffs end, which have grown during the outage.
            broken_s += seconds
        steps.append((broken_s, after))
    return replace(script, phases=phases_of(*steps))


def with_release(script: Script, at: float, interval_s: float = 15.0) -> Script:
    """Restart the replicas one after the other, as a StatefulSet does."""
    rollout = [Restart(at + replica * interval_s, replica, count) for replica, count in enumerate(script.workers)]
    return replace(script, restarts=(*script.restarts, *rollout))


def shared_outage(script: Script, draw: random.Random) -> Script:
    faults = [Condition.RAISES, Condition.RAISES_SLOWLY] * 2 + [Condition.HANGS, Condition.HANGS_UNTIL_CANCELLED]
    if script.kind == "supervisor":
        faults.append(Condition.RAISES_FOR_ONE_KEY)
        script = replace(script, pause_s=draw.choice((PAUSE_S, 60.0, 900.0)))
    has_timeout = draw.random() < 0.6
    # Without a timeout, 600 s is the default of ``late_after``.
    timeout_s = draw.choice((30.0, 60.0) if has_timeout else (60.0, 600.0))
    slow_failure_s = draw.choice((10.0, 60.0, 300.0))
    script = replace(script, has_timeout=has_timeout, timeout_s=timeout_s, slow_failure_s=slow_failure_s)
    replicas = len(script.workers)
    stays_broken = draw.randrange(replicas) if replicas > 1 and draw.random() < 0.4 else None
    fault = draw.choice(faults)
    seconds = round(60 * 30 ** draw.random())
    if fault is Condition.RAISES_SLOWLY:
        # An outage that ends during the first slow call is no different from a hang.
        seconds = max(seconds, round(4 * script.attempt_s(fault)))
    return with_outage(script, fault, seconds, stays_broken=stays_broken)


def backend_outages(script: Script, draw: random.Random) -> Script:
    outages = []
    now = draw.uniform(20, script.repaired_at / 2)
    for _ in range(draw.choice((1, 2, 2))):
        down_s = draw.choice((5, 30, 30, 120))
        outages.append((round(now), round(now) + down_s))
        now += down_s + draw.uniform(30, 90)
    return replace(script, backend_outages=tuple(outages))


def rare_errors(script: Script, draw: random.Random) -> Script:
    return replace(script, error_every_s=draw.choice((240.0, 300.0)))


def recycled_workers(script: Script, draw: random.Random) -> Script:
    every_s = draw.choice((45, 120))
    times = range(every_s, int(script.repaired_at), every_s)
    recycled = [Restart(at, draw.randrange(len(script.workers)), 1) for at in times]
    return replace(script, restarts=(*script.restarts, *recycled))


def release(script: Script, draw: random.Random) -> Script:
    return with_release(script, round(script.repaired_at * draw.uniform(0.5, 1.1)), draw.choice((10.0, 40.0)))


ROUTINE = (backend_outages, rare_errors, recycled_workers, release)


def _draw_service(draw: random.Random, incidents: Sequence[Incident]) -> Script:
    """Keep the service small, because its life is long."""
    kind = draw.choice((*KINDS, "supervisor", "supervisor"))
    script = healthy(kind, draw.choice(((1,), (1, 1), (2, 1), (2, 2), (1, 1, 1), (1, 1, 1))))
    if draw.random() < 0.3:
        script = replace(script, keys=6, call_s=15.0)
    else:
        script = replace(script, keys=draw.choice((2, 6, 12)), concurrency=draw.choice((None, 2, 8)))
    for incident in incidents:
        script = incident(script, draw)
    return script


def draw_outage_script(seed: int) -> Script:
    return _draw_service(random.Random(f"outage {seed}"), [shared_outage])


def draw_routine_script(seed: int) -> Script:
    """Draw one or two incidents during which the work itself is healthy."""
    draw = random.Random(f"routine {seed}")
    return _draw_service(draw, draw.sample(ROUTINE, draw.choice((1, 2, 2))))


def draw_mixed_script(seed: int) -> Script:
    """Draw a shared outage during which something else happens."""
    draw = random.Random(f"mixed {seed}")
    return _draw_service(draw, [shared_outage, draw.choice(ROUTINE)])

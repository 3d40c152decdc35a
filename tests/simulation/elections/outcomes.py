"""Draws work whose trouble has no single cause that tenure could name, and healthy work that merely looks like it."""

from __future__ import annotations

import random
from dataclasses import replace

from tests.simulation.elections.contract import in_form
from tests.simulation.elections.incidents import BEFORE_S, healthy, with_outage, with_release
from tests.simulation.elections.script import LEADER_KINDS, Condition, Restart, Script, phases_of

LATE_AFTER_S = 120.0
# Long enough for the judge to expect an alarm.
TROUBLE_S = 900


def _draw_leader(draw: random.Random, seconds: float, *, is_endless: bool) -> Script:
    kind = draw.choice(LEADER_KINDS)
    workers = (1, 1, 1) if kind == "group" else draw.choice(((1,), (1, 1), (2, 1)))
    script = in_form(healthy(kind, workers, seconds), is_endless=is_endless, is_blocking=draw.random() < 0.5)
    return replace(script, has_timeout=draw.random() < 0.5, timeout_s=LATE_AFTER_S)


def _recycled(script: Script, every_s: int) -> Script:
    """Replace all workers again and again, each replica at a time of its own."""
    restarts = [
        Restart(at + 5 * replica, replica, count)
        for at in range(every_s, int(script.repaired_at), every_s)
        for replica, count in enumerate(script.workers)
    ]
    return replace(script, restarts=tuple(restarts))


def draw_silent_script(seed: int) -> Script:
    """Draw work that stops without an error: too few processes, slow crashes, or hangs in recycled workers."""
    draw = random.Random(f"silent {seed}")
    fault = draw.choice((Condition.ABSENT, Condition.CRASHES_SLOWLY, Condition.HANGS))
    script = _draw_leader(draw, TROUBLE_S, is_endless=fault is not Condition.CRASHES_SLOWLY and draw.random() < 0.4)
    if fault is Condition.ABSENT:
        both = (Condition.HEALTHY,) * 2
        phases = phases_of((BEFORE_S, both), (TROUBLE_S / 2, (Condition.HEALTHY, fault)), (BEFORE_S, both))
        return replace(script, kind="group", workers=(1, 1), phases=phases)
    script = with_outage(script, fault, TROUBLE_S)
    if fault is Condition.HANGS:
        return _recycled(script, draw.choice((45, 80)))
    return replace(script, has_steps=True)


def draw_killing_script(seed: int) -> Script:
    """Draw a supervisor with one key whose call kills its process, at once or after minutes."""
    draw = random.Random(f"killing {seed}")
    workers = draw.choice(((1,), (1, 1), (2, 1), (1, 1, 1)))
    script = in_form(healthy("supervisor", workers), is_endless=False, is_blocking=draw.random() < 0.3)
    crash_s = draw.choice((0.1, 20.0, 20.0, 200.0))
    script = replace(script, keys=4, pause_s=10.0, has_timeout=False, timeout_s=max(LATE_AFTER_S, 2 * crash_s))
    seconds = script.timeout_s + 3 * crash_s + 300
    return with_outage(replace(script, slow_crash_s=crash_s), Condition.KILLED_BY_ONE_KEY, seconds)


def draw_late_errors_script(seed: int) -> Script:
    """Draw requests that fail only after the timeout, so that the work is ``hung`` and ``failing`` in turn."""
    draw = random.Random(f"late errors {seed}")
    script = _draw_leader(draw, TROUBLE_S, is_endless=draw.random() < 0.6)
    if draw.random() < 0.3:
        script = replace(script, kind="supervisor", keys=3)
    script = replace(script, has_timeout=True, timeout_s=60.0, slow_failure_s=draw.choice((70.0, 90.0, 130.0)))
    return with_outage(script, Condition.RAISES_TOO_LATE, TROUBLE_S * 2 / 3)


def draw_passes_script(seed: int) -> Script:
    """Draw healthy work, often in passes that outlast ``late_after``, through rollouts, step-downs and recycling."""
    draw = random.Random(f"passes {seed}")
    script = _draw_leader(draw, 600, is_endless=draw.random() < 0.3)
    if not script.is_endless:
        call_s, pause_s = draw.choice((30.0, 200.0, 300.0)), draw.choice((2.0, 200.0))
        script = replace(script, call_s=call_s, pause_s=pause_s, has_steps=True)
    event = draw.choice(("rollout", "step-down", "recycling"))
    if event == "rollout":
        return with_release(script, draw.randint(20, 580), draw.choice((10.0, 40.0)))
    if event == "step-down":
        return replace(script, step_downs=(draw.randint(20, 580),))
    return _recycled(script, draw.choice((60, 120, 400)))

"""Draws each form of work, and the events that test its contract: freezes, loops that do not stop, and long pauses."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from tests.simulation.elections import incidents
from tests.simulation.elections.incidents import BEFORE_S, healthy, with_outage
from tests.simulation.elections.script import (
    HUNG,
    KINDS,
    PAUSE_S,
    Condition,
    Freeze,
    Script,
    StopUse,
    draw_script,
    draw_slow_script,
    draw_tenants_script,
    phases_of,
)

LATE_AFTER_S = 600.0

_OTHER_PROFILES: tuple[Callable[[int], Script], ...] = (
    *(partial(draw_script, kind, changes=2) for kind in (*KINDS, "supervisor")),
    draw_slow_script,
    draw_tenants_script,
    incidents.draw_outage_script,
    incidents.draw_routine_script,
    incidents.draw_mixed_script,
)


def in_form(script: Script, *, is_endless: bool, is_blocking: bool) -> Script:
    script = replace(script, is_endless=is_endless, is_blocking=is_blocking)
    if is_endless:
        # An endless call never gives its permit back, and its own sleep counts toward its limits.
        script = replace(script, concurrency=None, pause_s=PAUSE_S)
    if is_blocking:
        # A thread cannot be cancelled, and has no event loop to block.
        script = _substituted(script, dict.fromkeys(HUNG, Condition.HANGS))
    return script


def with_stop_use(script: Script, seed: int) -> Script:
    """Draw what a function with a pause does about ``stop``. The rest of a seed's script does not depend on it."""
    return replace(script, stop_use=random.Random(f"stop {seed}").choice(list(StopUse)))


def _substituted(script: Script, new: Mapping[Condition, Condition]) -> Script:
    phases = [each._replace(conditions=tuple(new.get(one, one) for one in each.conditions)) for each in script.phases]
    return replace(script, phases=tuple(phases))


def _draw_heartbeats(script: Script, draw: random.Random) -> Script:
    """Without a timeout, a function that never reaches its first heartbeat counts as working, like a latch."""
    comes_first = draw.random() < 0.3 or not script.has_timeout or script.kind == "supervisor"
    return replace(script, heartbeat_comes_first=comes_first)


def draw_repeated_script(seed: int) -> Script:
    """Draw a script of another profile, with repeated work. Those profiles cover the supervisor's coroutines."""
    draw = random.Random(f"repeated {seed}")
    script = draw.choice(_OTHER_PROFILES)(seed)
    return in_form(script, is_endless=False, is_blocking=script.kind == "supervisor" or draw.random() < 0.5)


def draw_endless_script(seed: int) -> Script:
    """Draw a script of another profile, with endless work, which may return instead of raising."""
    draw = random.Random(f"endless {seed}")
    script = draw.choice(_OTHER_PROFILES)(seed)
    if draw.random() < 0.5:
        script = _substituted(script, {Condition.RAISES: Condition.RETURNS})
    return _draw_heartbeats(in_form(script, is_endless=True, is_blocking=draw.random() < 0.6), draw)


def _draw_small_service(draw: random.Random, seconds: float, *, is_endless: bool) -> Script:
    """Draw a healthy service with a standby."""
    kind = draw.choice((*KINDS, "supervisor"))
    workers = (1, 1, 1) if kind == "group" else draw.choice(((1, 1), (1, 1), (2, 1)))
    script = in_form(healthy(kind, workers, seconds), is_endless=is_endless, is_blocking=draw.random() < 0.5)
    if draw.random() < 0.5:
        script = replace(script, has_timeout=False, timeout_s=LATE_AFTER_S)
    # A heartbeat before each call would hide that nothing else stops the work after a freeze.
    return replace(script, keys=3, heartbeat_comes_first=False)


def draw_failing_script(seed: int) -> Script:
    """Draw work in any form that fails everywhere, or that only has to reconnect twice."""
    draw = random.Random(f"failing {seed}")
    script = _draw_small_service(draw, 300, is_endless=draw.random() < 0.7)
    script = replace(script, timeout_s=60.0, slow_failure_s=draw.choice((10.0, 40.0, 55.0)))
    script = _draw_heartbeats(script, draw)
    if draw.random() < 0.2:
        return replace(script, keys=1, error_every_s=120.0)
    quickly = Condition.RETURNS if script.is_endless else Condition.RAISES
    script = with_outage(script, draw.choice((quickly, Condition.RAISES_SLOWLY, Condition.HANGS)), 240)
    if draw.random() < 0.3:
        # The processes have never seen it work.
        script = replace(script, phases=phases_of((240, script.phases[1].conditions)))
    return replace(script, has_steps=not script.is_endless and draw.random() < 0.7)


def draw_frozen_script(seed: int) -> Script:
    draw = random.Random(f"frozen {seed}")
    freezes = []
    now = BEFORE_S
    for _ in range(draw.choice((1, 2))):
        freezes.append(Freeze(now, draw.choice((4, 9, 15, 15, 40, 90)), in_work=draw.random() < 0.3))
        now += freezes[-1].seconds + draw.randint(30, 60)
    script = _draw_small_service(draw, now, is_endless=draw.random() < 0.6)
    # Only a cancellation can stop a loop that does not check ``stop`` when it wakes up.
    return replace(script, freezes=tuple(freezes), sleeps_plainly=not script.is_blocking and draw.random() < 0.5)


def draw_unstoppable_script(seed: int) -> Script:
    """Draw an endless loop that goes on after it has lost its lease, or after it was asked to hand over."""
    draw = random.Random(f"unstoppable {seed}")
    seconds = draw.choice((50, 150, 150))
    script = replace(_draw_small_service(draw, BEFORE_S + seconds, is_endless=True), ignores_stop_from=BEFORE_S)
    if draw.random() < 0.5:
        script = replace(script, ignores_stop_in_loop=True, heartbeat_comes_first=True)
    if script.kind in ("plain", "weighted") or draw.random() < 0.4:
        return replace(script, freezes=(Freeze(BEFORE_S, 15, in_work=False),))
    everybody = script.phases[0].conditions
    return replace(script, phases=phases_of((BEFORE_S, (Condition.ABSENT, *everybody[1:])), (seconds, everybody)))


def draw_pauses_script(seed: int) -> Script:
    """Draw work with no pause or a long one. It is healthy, or fails everywhere for several rounds."""
    draw = random.Random(f"pauses {seed}")
    pause_s = draw.choice((0.0, 120.0, 300.0, 900.0))
    script = replace(_draw_small_service(draw, pause_s + 100, is_endless=False), pause_s=pause_s)
    if draw.random() < 0.6:
        return with_outage(script, Condition.RAISES, pause_s + 200)
    if script.kind != "supervisor" and not script.has_timeout:
        # A loop may wait for ``stop`` for as long as it likes.
        return replace(script, is_endless=True)
    return replace(script, error_every_s=60.0)


def draw_stopped_script(seed: int) -> Script:
    """Draw a service whose processes all stop in good order, and are started again sooner or later."""
    draw = random.Random(f"stopped {seed}")
    script = _draw_small_service(draw, BEFORE_S, is_endless=draw.random() < 0.5)
    everybody = script.phases[0].conditions
    nobody = (Condition.ABSENT,) * len(everybody)
    phases = phases_of((BEFORE_S, everybody), (draw.choice((100, 300, 3600)), nobody), (BEFORE_S, everybody))
    return replace(script, phases=phases)

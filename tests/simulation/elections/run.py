"""Runs one seed of the simulation of elections."""

from __future__ import annotations

from collections import Counter

from tests.simulation.elections import contract, outcomes
from tests.simulation.elections.incidents import draw_mixed_script, draw_outage_script, draw_routine_script
from tests.simulation.elections.script import KINDS, draw_script, draw_slow_script, draw_tenants_script
from tests.simulation.elections.world import World

SMALL_PROFILES = {
    "failing": contract.draw_failing_script,
    "frozen": contract.draw_frozen_script,
    "unstoppable": contract.draw_unstoppable_script,
    "pauses": contract.draw_pauses_script,
    "stopped": contract.draw_stopped_script,
}
_SPECIAL = {
    "slow": draw_slow_script,
    "tenants": draw_tenants_script,
    "outage": draw_outage_script,
    "routine": draw_routine_script,
    "mixed": draw_mixed_script,
    "repeated": contract.draw_repeated_script,
    "endless": contract.draw_endless_script,
    "silent": outcomes.draw_silent_script,
    "passes": outcomes.draw_passes_script,
    "killing": outcomes.draw_killing_script,
    "late-errors": outcomes.draw_late_errors_script,
    **SMALL_PROFILES,
}
PROFILES = (*KINDS, *_SPECIAL)


def play(profile: str, seed: int) -> Counter[str]:
    script = _SPECIAL[profile](seed) if profile in _SPECIAL else draw_script(profile, seed)
    return World(contract.with_stop_use(script, seed), seed).run().verdict()

"""Seeds that have found a bug. When a campaign finds another one, add its seed here together with the fix."""

from __future__ import annotations

import pytest

from tests.simulation.runner import run_seeds

FOUND = {
    "a node that is added again on its old connection reports its log again": ("raft", "members", 1351),
    "votes that were sent before a restart do not elect the node": ("raft", "pieces", 1194),
    "a removed node with an unapplied addition is not added again": ("raft", "members", 1433),
    "an address that is no longer listed does not keep many replicas from agreeing": ("group", "split-many", 8),
    "one slow search does not hold up the bootstrap nodes for long": ("group", "forming-many", 20270102),
    "a freeze that outlasts the timeout is no hang": ("elections", "frozen", 30),
    "a process whose old call still runs does not preempt its successor": ("elections", "unstoppable", 23),
    "heartbeats do not hide repeated calls that all fail": ("elections", "failing", 9),
    "a recovery that meets a recycled worker can be repeated": ("group", "platform-recycled", 1000240),
    "a recovery waits until the followers have missed their leader": ("group", "recovery", 141089163),
    "a slot resumes as soon as a worker's late call has ended": ("elections", "late-errors", 917718276),
    "a key that only one process can serve stays a problem between its hangs": ("elections", "late-errors", 524193410),
    "a handover does not cancel a step that the timeout allows": ("elections", "routine", 270102007),
    "a leader whose event loop was blocked at its election still yields": ("elections", "group", 576375217),
    "the success of one slot does not hide a timeout in another": ("elections", "group", 698466183),
    "keys that share a token are handed over at different times": ("elections", "routine", 228302506),
    "keys that hang everywhere leave room in their next process": ("elections", "tenants", 54018776),
    "a restart of the only process does not end the page for its hung keys": ("elections", "mixed", 365113349),
    "a key moves before its third slow error": ("elections", "repeated", 365113352),
    "one heartbeat between a hang and a crash does not turn health green": ("elections", "ranked", 819658805),
    "one heartbeat between two hangs does not turn health green": ("elections", "ranked", 663040006),
}
# Each of these takes more than five seconds, so only the campaign runs them.
SLOW = {
    "the hung workers of a replica do not take a key in turn": ("elections", "supervisor", 1),
    "a crashing replica that leads as a fallback is reported": ("elections", "supervisor", 24),
    "a process that backs off does not pass its keys to its siblings": ("elections", "supervisor", 89),
    "a replica that returns just after its removal causes no warning": ("group", "planned", 20261232),
    "a late call that finally raises stays a problem": ("elections", "outage", 9),
    "a key whose hang ends during a refresh moves to another process": ("elections", "slow", 576375220),
    "keys spread when the backoff after a long outage ends": ("elections", "mixed", 831503063),
    "a key leaves a broken replica whose workers restart between two slow errors": ("elections", "mixed", 182045414),
    "health stays red between a blocked event loop and the next hang": ("elections", "supervisor", 306050536),
    "a healthy process keeps a key for which hung workers had queued": ("elections", "supervisor", 435108215),
    "a key leaves a broken replica's new worker after one slow error": ("elections", "mixed", 134482692),
    "a key's loop leaves a broken replica's new worker after one slow error": ("elections", "endless", 134482692),
    "a key does not wait for a permit that a lost call keeps": ("elections", "repeated", 144686460),
    "an error on the repaired replica gives the broken one another turn": ("elections", "mixed", 144686466),
}


@pytest.mark.parametrize(
    ("simulation", "profile", "seed"),
    [*FOUND.values(), *(pytest.param(*each, marks=pytest.mark.campaign) for each in SLOW.values())],
    ids=[*FOUND, *SLOW],
)
def test_seed_that_found_a_bug(simulation: str, profile: str, seed: int) -> None:
    run_seeds(simulation, profile, [seed])

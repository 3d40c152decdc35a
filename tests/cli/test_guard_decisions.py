"""Which signals the guard sends, and when. ``test_guard.py`` tests that they reach real processes."""

from __future__ import annotations

from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM

import pytest

from tenure.cli.guarded.guard import GuardPhase, Recipient, State, decide

TERM = (Recipient.SESSION, SIGTERM)
ORPHANS = (Recipient.ORPHANS, SIGTERM)
DESCENDANTS = (Recipient.DESCENDANTS, SIGTERM)
KILL = (Recipient.ALL, SIGKILL)

EXITED = {"phase": GuardPhase.LEFTOVERS, "code": 0, "exited_at": 10}
GRACEFUL = {"phase": GuardPhase.GRACEFUL, "ending_at": 80}
TERMINATING = {"phase": GuardPhase.TERMINATING, "ending_at": 80}

# Each case has a state, and every time at which the decision changes if that state stays the same.
CASES = {
    "lease expires": ({}, {90: [TERM], 94: [TERM, ORPHANS], 98: [TERM, KILL]}),
    "lease was renewed": ({"deadline": 200}, {}),
    "guard is signaled": ({"deadline": 200, "received_signal": SIGHUP}, {0: [(Recipient.SESSION, SIGHUP)]}),
    "leftovers": ({**EXITED, "deadline": 200}, {12: [TERM]}),
    "leftovers, short grace": ({**EXITED, "deadline": 200, "grace": 1}, {11: [TERM]}),
    "leftovers, guard is signaled": ({**EXITED, "deadline": 200, "received_signal": SIGHUP}, {0: [TERM]}),
    "leftovers, lease expires": ({**EXITED, "exited_at": 89}, {90: [TERM], 94: [TERM, ORPHANS], 98: [TERM, KILL]}),
    "leftovers in other sessions": ({**EXITED, "deadline": 200, "session_ended": True}, {12: [TERM, DESCENDANTS]}),
    "graceful, lease expires": (GRACEFUL, {90: [TERM], 94: [TERM, ORPHANS], 98: [TERM, KILL]}),
    "graceful, command exits": ({**GRACEFUL, "deadline": 200, "code": 0}, {0: [TERM]}),
    "graceful, grace ends": ({**GRACEFUL, "deadline": 200, "grace": 5}, {85: [KILL]}),
    "own stop signal, lease expires": ({**GRACEFUL, "stop_signal": SIGINT}, {94: [ORPHANS], 98: [KILL]}),
    "own stop signal, command exits": ({**GRACEFUL, "stop_signal": SIGINT, "deadline": 200, "code": 0}, {0: [TERM]}),
    "grace ends before the lease": ({**TERMINATING, "grace": 5}, {85: [KILL]}),
    "lease ends before the grace": (TERMINATING, {94: [ORPHANS], 98: [KILL]}),
    "orphans are signaled once": ({**TERMINATING, "signaled": {Recipient.ORPHANS}}, {98: [KILL]}),
    "session has ended": ({**TERMINATING, "session_ended": True}, {0: [DESCENDANTS], 98: [DESCENDANTS, KILL]}),
    "no second SIGTERM": ({**TERMINATING, "session_ended": True, "signaled": {Recipient.DESCENDANTS}}, {98: [KILL]}),
    "daemons are kept": ({**TERMINATING, "keep_daemons": True}, {98: [KILL]}),
    "SIGKILL is repeated": ({"phase": GuardPhase.KILLING, "ending_at": 0, "signaled": {Recipient.ALL}}, {25: [KILL]}),
}


@pytest.mark.parametrize(("facts", "changes"), CASES.values(), ids=CASES)
@pytest.mark.shows("I8")
def test_signals_that_are_due(facts: dict[str, object], changes: dict[int, list[tuple[Recipient, int]]]) -> None:
    state = State(deadline=100, term_lead=10, kill_lead=2, grace=25, keep_daemons=False, stop_signal=SIGTERM)
    vars(state).update(facts)
    expected: list[tuple[Recipient, int]] = []
    for now in range(102):
        expected = changes.get(now, expected)
        assert list(decide(state, now).items()) == expected, f"at {now}"

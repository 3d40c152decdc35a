"""The options ``min_lease_time`` and ``auto_extend`` in every form. Other tests of the contract cover the rest."""

from __future__ import annotations

import pytest

from tenure import Elected, NotLeaderError
from tenure.recipes import Limit
from tests.contract.conftest import FORMS, STRATEGIC_FORMS, Coordinators, made_form
from tests.contract.support_forms import Form, LoopThread, Work

EVERY_FORM = [*FORMS, *STRATEGIC_FORMS]


@pytest.mark.parametrize("form", EVERY_FORM, indirect=True)
def test_a_minimum_lease_outlives_its_action_and_its_token_does_not(ways: Coordinators, form: Form, name: str) -> None:
    work = Work()
    work.finish("early")
    result = form.run(ways.one, name, work, result=True, lease_time=60, min_lease_time=60)
    # The caller returns at once. The name is not free, but the caller's lease is over.
    assert isinstance(result, Elected)
    assert not form.is_free(ways.other, name)
    assert work.lease.confidence == "lost"


@pytest.mark.parametrize("ways", ["local", "client"], indirect=True)
def test_auto_extend_holds_past_the_lease_time_in_every_form(
    ways: Coordinators, loop_thread: LoopThread, name: str
) -> None:
    """All forms at the same time, because it takes a while."""
    forms = [made_form(each, loop_thread.loop) for each in EVERY_FORM]
    works = [Work() for _ in forms]
    calls = [
        form.start(ways.one, f"{name}/{n}", work, result=True, lease_time=1, auto_extend=True)
        for n, (form, work) in enumerate(zip(forms, works, strict=True))
    ]
    for work in works:
        work.wait_started()
    # The last name would be granted after 1 s if nobody renewed it. The others began earlier.
    assert ways.other.acquire(f"{name}/{len(forms) - 1}", wait_time=1.4) is None
    for work in works:
        assert work.lease.confidence == "held"
        work.finish()
    assert all(isinstance(call.result(), Elected) for call in calls)


def test_rate_limit_counts_the_entries_of_all_coordinators(ways: Coordinators, name: str) -> None:
    for coordinator in (ways.one, ways.other):
        with Limit(coordinator, name, 2, per=300):
            pass
    with pytest.raises(NotLeaderError), Limit(ways.one, name, 2, per=300, wait_time=0):
        pass
    for coordinator in (ways.one, ways.other, ways.one):
        with Limit(coordinator, f"{name}/short", 2, per=0.05):
            pass

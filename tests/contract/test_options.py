"""Tests for ``min_lease_time`` and ``auto_extend`` in every form, and for the rate limit recipe."""

from __future__ import annotations

import pytest

from tenure import Elected, NotLeaderError
from tenure.recipes import Limit
from tests.contract.conftest import FORMS, STRATEGIC_FORMS, CoordinatorPair, make_form
from tests.contract.support_forms import Form, LoopThread, Work

EVERY_FORM = [*FORMS, *STRATEGIC_FORMS]


@pytest.mark.parametrize("form", EVERY_FORM, indirect=True)
def test_min_lease_time_keeps_name_occupied_after_lease_is_released(
    pair: CoordinatorPair, form: Form, name: str
) -> None:
    work = Work()
    work.finish("early")
    result = form.run(pair.one, name, work, result=True, lease_time=60, min_lease_time=60)
    # The call returned immediately. The name stays occupied, although the former holder's lease is no longer valid.
    assert isinstance(result, Elected)
    assert not form.is_free(pair.other, name)
    assert work.lease.confidence == "lost"


@pytest.mark.parametrize("pair", ["local", "client"], indirect=True)
def test_auto_extend_holds_past_the_lease_time_in_every_form(
    pair: CoordinatorPair, loop_thread: LoopThread, name: str
) -> None:
    """The forms run concurrently because the test has to wait for longer than the lease time."""
    forms = [make_form(each, loop_thread.loop) for each in EVERY_FORM]
    works = [Work() for _ in forms]
    calls = [
        form.start(pair.one, f"{name}/{n}", work, result=True, lease_time=1, auto_extend=True)
        for n, (form, work) in enumerate(zip(forms, works, strict=True))
    ]
    for work in works:
        work.wait_started()
    # Without renewal, the last lease would expire after 1 s and the others even earlier.
    assert pair.other.acquire(f"{name}/{len(forms) - 1}", wait_time=1.4) is None
    for work in works:
        assert work.lease.confidence == "held"
        work.finish()
    assert all(isinstance(call.result(), Elected) for call in calls)


def test_rate_limit_is_shared_between_coordinators(pair: CoordinatorPair, name: str) -> None:
    for coordinator in (pair.one, pair.other):
        with Limit(coordinator, name, 2, per=300):
            pass
    with pytest.raises(NotLeaderError), Limit(pair.one, name, 2, per=300, wait_time=0):
        pass
    for coordinator in (pair.one, pair.other, pair.one):
        with Limit(coordinator, f"{name}/short", 2, per=0.05):
            pass

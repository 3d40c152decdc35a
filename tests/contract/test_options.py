"""Tests for ``min_lease_time`` and ``auto_extend`` in every form, and for the rate limit recipe."""

from __future__ import annotations

import pytest

from tenure import Elected, Limit, NotLeaderError
from tenure.testing import FakeCoordinator
from tests.contract.conftest import FORMS, STRATEGIC_FORMS, CoordinatorPair
from tests.contract.support_forms import Form, Work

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


@pytest.mark.parametrize("form", EVERY_FORM, indirect=True)
def test_auto_extend_holds_past_the_lease_time(tenure_fake: FakeCoordinator, form: Form, name: str) -> None:
    work = Work()
    call = form.start(tenure_fake, name, work, result=True, lease_time=10, auto_extend=True)
    work.wait_started()
    tenure_fake.clock.advance(30)
    assert tenure_fake.acquire(name) is None
    assert work.lease.confidence == "held"
    work.finish()
    assert isinstance(call.result(), Elected)


def test_rate_limit_is_shared_between_coordinators(pair: CoordinatorPair, name: str) -> None:
    for coordinator in (pair.one, pair.other):
        with Limit(coordinator, name, 2, per=300):
            pass
    with pytest.raises(NotLeaderError), Limit(pair.one, name, 2, per=300, wait_time=0):
        pass
    for coordinator in (pair.one, pair.other, pair.one):
        with Limit(coordinator, f"{name}/short", 2, per=0.05):
            pass

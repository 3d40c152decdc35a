"""A lease goes on in another process: ``lease.export`` and ``coordinator.resume``, with every coordinator."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

from tenure import LeaseLostError, UsageError
from tenure.errors import LossReason
from tenure.types import Extended
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Form
from tests.support import eventually

pytestmark = pytest.mark.needs("hand_over")


@pytest.mark.shows("I1", "I4")
def test_another_goes_on_with_the_lease_and_its_token(ways: Coordinators, form: Form, name: str) -> None:
    first = form.acquire(ways.one, name, lease_time=30, auto_extend=True, node_id="first")
    text = form.on(first, "export")
    assert (first.confidence, first.lost.is_set(), form.on(first, "release")) == ("lost", False, False)
    with pytest.raises(LeaseLostError) as gone:
        first.check()
    assert gone.value.reason == LossReason.EXPORTED
    with pytest.raises(LeaseLostError):
        ways.one.records.put(name, b"late", lease=first)
    assert form.acquire(ways.other, name) is None

    second = form.verb(ways.other, "resume", text)
    assert (second.name, second.token, second.slot, second.lease_time) == (name, first.token, first.slot, 30.0)
    assert second.remaining() > 20
    second.check()
    ways.other.records.put(name, b"mine", lease=second)
    assert form.on(second, "release") is True
    assert form.is_free(ways.one, name)


@pytest.mark.shows("I1", "I5")
def test_each_text_works_once(ways: Coordinators, form: Form, name: str) -> None:
    text = form.on(form.acquire(ways.one, name, lease_time=30), "export")

    def attempt(way: Any) -> Any:
        try:
            return form.verb(way, "resume", text)
        except LeaseLostError as error:
            return error.reason

    with ThreadPoolExecutor(8) as pool:
        found = list(pool.map(attempt, [ways.one, ways.other] * 4))
    (lease,) = [each for each in found if not isinstance(each, LossReason)]
    assert [each for each in found if each is not lease] == [LossReason.EXPORTED] * 7
    # It can go on and on.
    last = form.verb(ways.one, "resume", form.on(lease, "export"))
    assert isinstance(form.on(last, "extend", 40), Extended)
    form.on(last, "release")
    with pytest.raises(LeaseLostError) as over:
        form.verb(ways.other, "resume", text)
    assert over.value.reason == LossReason.NOT_HELD


def test_a_resumed_lease_is_renewed_if_it_was_before(ways: Coordinators, form: Form, name: str) -> None:
    first = form.acquire(ways.one, name, lease_time=0.6, auto_extend=True)
    lease = form.verb(ways.other, "resume", form.on(first, "export", 5))
    until = datetime.now(timezone.utc) + timedelta(seconds=6)
    eventually(lambda: datetime.now(timezone.utc) > until, 20)
    lease.check()
    form.on(lease, "release")


def test_an_exported_lease_that_nobody_resumes_ends(ways: Coordinators, form: Form, name: str) -> None:
    # This one keeps the session of the exported lease alive.
    other = form.acquire(ways.one, name + "-other", lease_time=0.5, auto_extend=True)
    text = form.on(form.acquire(ways.one, name, lease_time=0.5, auto_extend=True), "export")
    successor = form.acquire(ways.other, name, wait_time=10)
    with pytest.raises(LeaseLostError):
        form.verb(ways.other, "resume", text)
    form.on(successor, "release")
    form.on(other, "release")


def test_a_text_from_a_file_may_end_with_a_newline(ways: Coordinators, form: Form, name: str) -> None:
    text = form.on(form.acquire(ways.one, name), "export")
    assert form.on(form.verb(ways.other, "resume", text + "\n"), "release") is True


@pytest.mark.parametrize("text", ["", "tenure1.", "tenure1.AAAA", "mine", None, 7])
def test_a_text_that_is_no_lease_is_refused_and_not_shown(ways: Coordinators, form: Form, name: str, text: Any) -> None:
    exported = form.on(form.acquire(ways.one, name), "export")
    for bad in (text, exported[:-9], exported.upper(), exported + "A"):
        with pytest.raises(UsageError, match="not an exported lease") as refused:
            form.verb(ways.one, "resume", bad)
        assert exported[12:30] not in str(refused.value)
    lease = form.verb(ways.one, "resume", exported)
    form.on(lease, "release")
    with pytest.raises(LeaseLostError):
        form.on(lease, "export")

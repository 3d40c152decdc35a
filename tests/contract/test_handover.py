"""Tests for handing a lease over to another process with ``lease.export`` and ``coordinator.resume``."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

from tenure import LeaseLostError, UsageError
from tenure.errors import LossReason
from tenure.types import Extended
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import Form
from tests.support import eventually

pytestmark = pytest.mark.needs("hand_over")


@pytest.mark.shows("I1", "I4")
def test_resumed_lease_keeps_its_token(pair: CoordinatorPair, form: Form, name: str) -> None:
    first = form.acquire(pair.one, name, lease_time=30, auto_extend=True, node_id="first")
    text = form.on(first, "export")
    assert (first.confidence, first.lost.is_set(), form.on(first, "release")) == ("lost", False, False)
    with pytest.raises(LeaseLostError) as gone:
        first.check()
    assert gone.value.reason == LossReason.EXPORTED
    with pytest.raises(LeaseLostError):
        pair.one.records.put(name, b"late", lease=first)
    assert form.acquire(pair.other, name) is None

    second = form.call(pair.other, "resume", text)
    assert (second.name, second.token, second.slot, second.lease_time) == (name, first.token, first.slot, 30.0)
    assert second.remaining() > 20
    second.check()
    pair.other.records.put(name, b"mine", lease=second)
    assert form.on(second, "release") is True
    assert form.is_free(pair.one, name)


@pytest.mark.shows("I1", "I5")
def test_exported_lease_can_be_resumed_only_once(pair: CoordinatorPair, form: Form, name: str) -> None:
    text = form.on(form.acquire(pair.one, name, lease_time=30), "export")

    def attempt(coordinator: Any) -> Any:
        try:
            return form.call(coordinator, "resume", text)
        except LeaseLostError as error:
            return error.reason

    with ThreadPoolExecutor(8) as pool:
        found = list(pool.map(attempt, [pair.one, pair.other] * 4))
    (lease,) = [each for each in found if not isinstance(each, LossReason)]
    assert [each for each in found if each is not lease] == [LossReason.EXPORTED] * 7
    # A resumed lease can be exported again.
    last = form.call(pair.one, "resume", form.on(lease, "export"))
    assert isinstance(form.on(last, "extend", 40), Extended)
    form.on(last, "release")
    with pytest.raises(LeaseLostError) as over:
        form.call(pair.other, "resume", text)
    assert over.value.reason == LossReason.NOT_HELD


def test_resumed_lease_keeps_auto_extend(pair: CoordinatorPair, form: Form, name: str) -> None:
    first = form.acquire(pair.one, name, lease_time=0.6, auto_extend=True)
    lease = form.call(pair.other, "resume", form.on(first, "export", 5))
    until = datetime.now(timezone.utc) + timedelta(seconds=6)
    eventually(lambda: datetime.now(timezone.utc) > until, 20)
    lease.check()
    form.on(lease, "release")


def test_exported_lease_expires_if_not_resumed(pair: CoordinatorPair, form: Form, name: str) -> None:
    # This second lease keeps the exported lease's session alive.
    other = form.acquire(pair.one, name + "-other", lease_time=0.5, auto_extend=True)
    text = form.on(form.acquire(pair.one, name, lease_time=0.5, auto_extend=True), "export")
    successor = form.acquire(pair.other, name, wait_time=10)
    with pytest.raises(LeaseLostError):
        form.call(pair.other, "resume", text)
    form.on(successor, "release")
    form.on(other, "release")


def test_resume_accepts_trailing_newline(pair: CoordinatorPair, form: Form, name: str) -> None:
    text = form.on(form.acquire(pair.one, name), "export")
    assert form.on(form.call(pair.other, "resume", text + "\n"), "release") is True


@pytest.mark.parametrize("text", ["", "tenure1.", "tenure1.AAAA", "mine", None, 7])
def test_resume_rejects_invalid_string_without_revealing_it(
    pair: CoordinatorPair, form: Form, name: str, text: Any
) -> None:
    exported = form.on(form.acquire(pair.one, name), "export")
    for bad in (text, exported[:-9], exported.upper(), exported + "A"):
        with pytest.raises(UsageError, match="not an exported lease") as refused:
            form.call(pair.one, "resume", bad)
        assert exported[12:30] not in str(refused.value)
    lease = form.call(pair.one, "resume", exported)
    form.on(lease, "release")
    with pytest.raises(LeaseLostError):
        form.on(lease, "export")

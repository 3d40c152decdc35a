"""After a restore, the checker tolerates lost record writes and invisible leases, but not decreasing tokens."""

from __future__ import annotations

import pytest

from tests.simulation.history.checker import check
from tests.simulation.history.recorder import Recorder


def history(token: int, *, restored: bool) -> list[dict[str, object]]:
    """Return a history in which a written record disappears and a lease is granted a second time with ``token``."""
    now = iter(range(100))
    recorder = Recorder(lambda: float(next(now)))
    recorder.returned(recorder.call("a", "acquire", ["job"], max_leaders=1), "ok", grants=[["job", 0, 7]])
    recorder.returned(recorder.call("a", "put", ["key"], value="one", token=0, expected=None), "ok", version=8)
    if restored:
        recorder.restored()
    recorder.returned(recorder.call("b", "get", ["key"]), "ok", version=0, value="", token=0)
    recorder.returned(recorder.call("b", "acquire", ["job"], max_leaders=1), "ok", grants=[["job", 0, token]])
    return recorder.events


def test_only_a_restore_may_lose_record_writes() -> None:
    assert not check(history(9, restored=True))
    assert any("record 'key'" in violation for violation in check(history(9, restored=False)))


@pytest.mark.parametrize("restored", [True, False])
def test_holder_may_be_invisible_after_a_restore(restored: bool) -> None:
    now = iter(range(100))
    recorder = Recorder(lambda: float(next(now)))
    recorder.returned(recorder.call("a", "acquire", ["job"], max_leaders=1), "ok", grants=[["job", 0, 7]])
    recorder.returned(recorder.call("b", "read", ["job"]), "ok", slots=[[0, 7]])
    if restored:
        recorder.restored()
    recorder.returned(recorder.call("b", "read", ["job"]), "ok", slots=[])
    recorder.check_lease("a", 7, True, 5.0)
    assert bool(check(recorder.events)) is not restored


@pytest.mark.shows("I2")
def test_tokens_must_increase_across_a_restore() -> None:
    assert any("(I2)" in violation for violation in check(history(6, restored=True)))


@pytest.mark.parametrize(("restored", "excused"), [("before the read", True), ("after it", False), ("never", False)])
def test_read_may_miss_a_holder_only_after_a_restore(restored: str, excused: bool) -> None:
    now = iter(range(100))
    recorder = Recorder(lambda: float(next(now)))
    recorder.returned(recorder.call("a", "acquire", ["job"], max_leaders=1), "ok", grants=[["job", 0, 7]])
    if restored == "before the read":
        recorder.restored()
    recorder.returned(recorder.call("b", "read", ["job"]), "ok", slots=[])
    if restored == "after it":
        recorder.restored()
    recorder.check_lease("a", 7, True, 5.0)
    assert (not check(recorder.events)) is excused

"""The record checker rejects histories that are known to be invalid, and accepts valid ones."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.simulation.history.checker import check
from tests.simulation.history.recorder import Recorder


class HistoryBuilder(Recorder):
    """Builds a history by hand. Each event takes one second."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(self._tick)

    def _tick(self) -> float:
        self.now += 1.0
        return self.now

    def puts(self, process: str, value: str, *, token: int = 0, expected: int | None = None) -> int:
        return self.call(process, "put", ["key"], value=value, token=token, expected=expected)

    def put(self, process: str, value: str, version: int, *, token: int = 0, expected: int | None = None) -> None:
        self.returned(self.puts(process, value, token=token, expected=expected), "ok", version=version)

    def get(self, value: str, version: int) -> None:
        self.saw(self.call("r", "get", ["key"]), value, version)

    def saw(self, number: int, value: str, version: int) -> None:
        self.returned(number, "ok", value=value, version=version, token=0)


Scenario = Callable[[HistoryBuilder], None]


def one_after_the_other(t: HistoryBuilder) -> None:
    t.get("", 0)
    t.put("a", "a1", 3, expected=0)
    t.get("a1", 3)
    t.put("b", "b1", 5, expected=3)
    t.get("b1", 5)


def unknown_and_seen_later(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.returned(t.puts("b", "b1"), "unknown")
    t.get("a1", 3)
    t.get("b1", 4)
    t.get("b1", 4)


def two_concurrent_writes(t: HistoryBuilder) -> None:
    first, second = t.puts("a", "a1"), t.puts("b", "b1")
    reading = t.call("r", "get", ["key"])
    t.returned(first, "ok", version=7)
    t.returned(second, "ok", version=6)
    t.saw(reading, "b1", 6)
    t.get("a1", 7)


def refused(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3, token=2)
    t.returned(t.puts("b", "b1", token=1), "fenced")
    t.returned(t.puts("b", "b2", token=2, expected=9), "conflict")
    t.put("c", "c1", 9, token=8)
    t.get("c1", 9)


GOOD: list[Scenario] = [one_after_the_other, unknown_and_seen_later, two_concurrent_writes, refused]


def stale_read(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.put("b", "b1", 5)
    t.get("a1", 3)


def reads_that_go_back(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.returned(t.puts("b", "b1"), "unknown")
    t.get("b1", 4)
    t.get("a1", 3)


def nothing_after_a_write(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.get("", 0)


def read_of_unwritten_value(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.get("z9", 4)


def read_from_the_future(t: HistoryBuilder) -> None:
    t.get("a1", 3)
    t.put("a", "a1", 3)


def applied_twice(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.put("b", "b1", 4)
    t.get("a1", 5)


def one_version_for_two(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    t.put("b", "b1", 3)


def below_what_was_answered(t: HistoryBuilder) -> None:
    t.put("a", "a1", 5)
    t.put("b", "b1", 4)


def a_fenced_write_was_applied(t: HistoryBuilder) -> None:
    t.returned(t.puts("a", "a1", token=1), "fenced")
    t.get("a1", 3)


def an_earlier_holder_wrote_later(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3, token=2)
    t.put("b", "b1", 6, token=5)
    t.put("a", "a2", 7, token=2)


def over_another_version(t: HistoryBuilder) -> None:
    t.put("a", "a1", 3)
    first = t.puts("a", "a2")
    t.put("b", "b1", 5, expected=3)
    t.returned(first, "ok", version=4)


BAD: dict[Scenario, str] = {
    stale_read: "had already received version 5",
    reads_that_go_back: "had already received version 4",
    nothing_after_a_write: "had already received version 3",
    read_of_unwritten_value: "which was never written",
    read_from_the_future: "before it was written",
    applied_twice: "written twice",
    one_version_for_two: "version 3 belongs to both",
    below_what_was_answered: "had already received version 5",
    a_fenced_write_was_applied: "whose write was refused",
    an_earlier_holder_wrote_later: "after a write under token 5 (I10)",
    over_another_version: "over [4]",
}


@pytest.mark.parametrize("scenario", GOOD, ids=lambda scenario: scenario.__name__)
def test_a_good_history_passes(scenario: Scenario) -> None:
    builder = HistoryBuilder()
    scenario(builder)
    assert check(builder.events) == []


@pytest.mark.parametrize("scenario", BAD, ids=lambda scenario: scenario.__name__)
def test_a_bad_history_is_caught(scenario: Scenario) -> None:
    builder = HistoryBuilder()
    scenario(builder)
    found = check(builder.events)
    assert any(BAD[scenario] in text for text in found), found

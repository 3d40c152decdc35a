"""The tables that compare tenure with other systems, and an upper bound on the latency of an acquire."""

from __future__ import annotations

from typing import Any

import pytest

from bench.group import running_echo, running_group
from bench.peers import page, thin

# The ratio is about 5 on an idle machine. It was above 9 when a commit waited for the disk or ran in Python.
ACQUIRE_IN_ECHOES_MAX = 9.0
ROUNDS_MAX = 15


@pytest.mark.flaky
def test_acquire_latency_is_a_small_multiple_of_an_echo() -> None:
    """Compare with an echo in the same round, because other load can distort one round but rarely all of them."""
    found = []
    with running_group() as group, running_echo() as (echo, _):
        for _ in range(ROUNDS_MAX):
            bare = thin.measure("echo", echo, 1, 0.1)["p50_us"]
            found.append(thin.measure("tenure", group.leader(), 1, 0.2)["p50_us"] / bare)
            if found[-1] <= ACQUIRE_IN_ECHOES_MAX:
                return
    raise AssertionError(f"the ratio of acquire to echo latency was too high in all {ROUNDS_MAX} rounds: {found}")


def figures(*rates: float | None) -> list[Any]:
    return [None if rate is None else {"per_s": rate, "p50_us": 500.0, "client": 0.5, "proxy": 0.1} for rate in rates]


def test_ratios_are_taken_inside_a_round() -> None:
    """In this data, the machine is ten times slower in the second round, and one measurement failed."""
    assert page.ratio(figures(200, 20, 200, None), figures(100, 10, 50, 100)) == "**2.00** (2.00 to 4.00)"
    assert page.ratio(figures(None), figures(1)) == "?"


def test_a_new_measurement_replaces_the_last_one_on_the_page() -> None:
    results = {group.key: {system: figures(12_345) for system in group.names} for group in page.GROUPS}
    about = dict.fromkeys(("machine", "versions", "servers", "commit", "rounds", "disk"), "a machine of this test")
    about |= {"load": "3.0", "round trip": "1.10 ms"}
    before = page.PAGE.read_text()
    only_stores = page.fill(before, page.parts(results, {"stores": about}))
    assert only_stores.count(" 12,345 ") == 4 * len(page.STORES)
    assert "round trip was 1.10 ms, and the proxy used at most 10% of a core" in only_stores
    assert page.fill(only_stores, {"stores": ""}) == page.fill(before, {"stores": ""}), "nothing else may change"
    filled = page.fill(before, page.parts(results, {"threads": about}))
    # One figure for each system in each group.
    rates = sum(len(group.names) for group in page.PYTHON) + 2 * len(page.OTHERS)
    assert filled.count(" 12,345 ") == rates
    assert "a machine of this test" in filled
    assert "(load up to 3)" in filled
    assert "otherwise idle" in page.fill(filled, page.parts(results, {"threads": {**about, "load": "0.1"}}))

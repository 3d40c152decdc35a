"""The tables that compare tenure with other systems."""

from __future__ import annotations

from typing import Any

from bench.peers import page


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

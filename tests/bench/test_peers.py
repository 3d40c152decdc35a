"""The tables that compare tenure with other systems."""

from __future__ import annotations

from typing import Any

import pytest

from bench.peers import contention, page

ABOUT = dict.fromkeys(("machine", "versions", "servers", "commit", "rounds"), "of this test") | {
    "load": "3",
    "disk_us": "9",
}


def figures(*rates: float | None) -> list[Any]:
    others = dict.fromkeys(("p50_us", "cpu_us", "handovers_per_s", "longest_wait_us", "client", "proxy"), 0.5)
    return [None if rate is None else {"per_s": rate, **others} for rate in rates]


def measured_at(rate: float) -> page.Results:
    return {group.key: {system: figures(rate) for system in group.names} for group in page.GROUPS}


def test_ratios_are_taken_inside_a_round() -> None:
    """In this data, the machine is ten times slower in the second round, and one measurement failed."""
    assert page.ratio(figures(200, 20, 200, None), figures(100, 10, 50, 100)) == "**2.00** (2.00 to 4.00)"
    assert page.ratio(figures(None), figures(1)) == "?"


@pytest.mark.parametrize("name", [name for name in page.SECTIONS if name not in page.PRINTED_ONLY])
def test_a_new_measurement_replaces_only_its_section(name: str) -> None:
    section, before = page.SECTIONS[name], page.PAGE.read_text()
    after = page.fill(before, page.sections(measured_at(12_345), dict.fromkeys(section.parts, ABOUT)))
    assert after.count(" 12,345 ") == sum(len(group.names) for group in section.groups if group.client != "waits")
    assert "at commit of this test" in after
    assert page.fill(after, {name: ""}) == page.fill(before, {name: ""})


def test_a_section_waits_for_all_of_its_parts() -> None:
    assert page.sections(measured_at(1), dict.fromkeys(page.SECTIONS["others"].parts[1:], ABOUT)) == {}


def test_the_readme_has_the_figures_of_the_page() -> None:
    readme = page.README.read_text()
    assert readme == page.fill(readme, {"locks": page.readme_table(page.PAGE.read_text())})


def test_a_new_measurement_reaches_every_row_of_the_readme() -> None:
    after = page.fill(page.PAGE.read_text(), page.sections(measured_at(12_345), dict.fromkeys(page.PARTS, ABOUT)))
    assert page.readme_table(after).count("| 12,345 | 12,345 |") == len(page.IN_README)


def test_the_ratios_for_tls_divide_by_the_figures_without() -> None:
    results = {group.key: {"tenure": figures(200), "tenure-tls": figures(150)} for group in page.TLS}
    assert "| 200 | 150 | **0.75**" in page.tls_section(results)


def test_only_a_grant_to_another_process_is_a_handover() -> None:
    """The measurement lasts from 10 to 12. Process 1 has one turn, and process 3 waits until after the end."""
    grants = [(9.0, 2, 8.0), (10.5, 2, 0.1), (11.5, 2, 0.1), (11.7, 2, 0.1), (11.0, 1, 0.1), (12.5, 3, 3.0)]
    found = contention.figures(map(contention.Grant._make, grants), begin=10, seconds=2)
    assert found == {"per_s": 2, "handovers_per_s": 1, "longest_wait_us": 3e6}

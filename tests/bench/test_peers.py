"""The tables that compare tenure with other systems."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from bench.peers import contention, page

ABOUT = {"commit": "of this test"}
RATES = ("per_s", "acquire_per_s", "renew_per_s")


def figures(*rates: float | None) -> list[Any]:
    return [None if rate is None else defaultdict(lambda: 0.5, dict.fromkeys(RATES, rate)) for rate in rates]


def measured_at(rate: float, part: str) -> page.Results:
    return {group.title: {system: figures(rate) for system in group.systems} for group in page.PARTS[part].groups}


def page_with(part: str, results: page.Results) -> str:
    return page.fill(page.read(), page.sections(part, results, ABOUT))


def test_ratios_are_taken_inside_a_round() -> None:
    """In this data, the machine is ten times slower in the second round, and one measurement failed."""
    assert page.ratio(figures(200, 20, 200, None), figures(100, 10, 50, 100)) == "**2.00** (2.00 to 4.00)"
    assert page.ratio(figures(None), figures(1)) == "?"


@pytest.mark.parametrize("part", page.PARTS)
def test_a_new_measurement_replaces_only_its_sections(part: str) -> None:
    results = measured_at(12_345, part)
    sections, after = page.sections(part, results, ABOUT), page_with(part, results)
    assert all(text in after for text in sections.values())
    assert "| 12,345" in after
    assert "Commit: of this test" in after
    emptied = dict.fromkeys(sections, "")
    assert page.fill(after, emptied) == page.fill(page.read(), emptied)


@pytest.mark.parametrize("part", page.PARTS)
def test_each_section_is_written_to_its_own_page(part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PAGE", "FULL_RESULTS", "README"):
        (tmp_path / name).write_text(getattr(page, name).read_text())
        monkeypatch.setattr(page, name, tmp_path / name)
    results = measured_at(12_345, part)
    expected = page_with(part, results)
    page.write(page.sections(part, results, ABOUT))
    assert page.read() == expected


def test_the_readme_has_the_figures_of_the_page() -> None:
    readme = page.README.read_text()
    assert readme == page.fill(readme, page.readme_tables(page.read()))


def test_a_new_measurement_reaches_every_lock_of_the_readme() -> None:
    after = page_with("locks", measured_at(12_345, "locks"))
    assert page.readme_locks(after).count("| 12,345 | 12,345 |") == len(page.IN_README)


def test_the_readme_shows_the_best_figures_of_a_peer() -> None:
    """Each of etcd's locks is faster in one column, and the lock service takes over sooner."""
    results = measured_at(900, "locks")
    results[page.ONE_THREAD.title]["etcd"] = figures(1000)
    results[page.THREADS.title] |= {"etcd": figures(None), "etcd/service": figures(2000)}
    results[page.KILL.title] |= {"etcd": [{"p50_us": 2e6}], "etcd/service": [{"p50_us": 9e5}]}
    assert "| etcd, over gRPC | 1,000 | 2,000 | 900 ms |" in page.readme_locks(page_with("locks", results))


def test_the_readme_compares_the_nodes_at_one_load() -> None:
    results = measured_at(900, "throughput")
    results["256x1"]["tenure"] = figures(3000)
    results["16x256"]["etcd"] = figures(None)
    after = page_with("throughput", results)
    assert "Failed measurements: 1." in after
    assert "tenure granted 3,000 locks per second, and etcd granted 900." in page.readme_throughput(after)
    assert "3,000 for tenure and 900 for etcd." in page.readme_throughput(after)


def test_only_a_grant_to_another_process_is_a_handover() -> None:
    """The measurement lasts from 10 to 12. Process 1 has one turn, and process 3 waits until after the end."""
    grants = [(9.0, 2, 8.0), (10.5, 2, 0.1), (11.5, 2, 0.1), (11.7, 2, 0.1), (11.0, 1, 0.1), (12.5, 3, 3.0)]
    found = contention.figures(map(contention.Grant._make, grants), begin=10, seconds=2)
    assert found == {"per_s": 2, "handovers_per_s": 1, "longest_wait_us": 3e6}

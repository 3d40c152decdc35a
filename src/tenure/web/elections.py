"""Builds the JSON responses that describe elections. Their size does not depend on the number of elections or nodes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from tenure.core.plain import plain
from tenure.core.problems import Problem
from tenure.core.values import LeaseInfo
from tenure.electors.reports.records import process_list_lease
from tenure.electors.reports.status import ElectionStatus
from tenure.jobs.storage import is_job_lease
from tenure.web.responses import problem_row

PAGE_ROWS: Final = 50
NODES_PER_ROW: Final = 5
NODES_MAX: Final = 100


class ElectionView(NamedTuple):
    status: ElectionStatus
    problems: Sequence[Problem]


_FILTERS: Final[dict[str, Callable[[ElectionView], object]]] = {
    "all": lambda election: True,
    "problems": lambda election: election.problems,
    "led": lambda election: election.status.state == "led",
    "stopped": lambda election: election.status.state == "stopped",
}


def summarize(statuses: Sequence[ElectionStatus], problems: Sequence[Problem]) -> list[ElectionView]:
    """Pair each election with its problems. Those with problems come first, and those that are over last."""
    by_name: dict[str, list[Problem]] = {}
    for problem in problems:
        by_name.setdefault(problem.subject, []).append(problem)
    views = [ElectionView(status, by_name.get(status.name, ())) for status in statuses]
    return sorted(views, key=lambda each: (not each.problems, *_place(each.status)))


def _place(status: ElectionStatus) -> tuple[bool, bool, float, str]:
    # Migrations accumulate, and the latest matters most.
    applied = status.state == "applied"
    return status.state == "stopped", applied, -status.last_active.timestamp() if applied else 0.0, status.name


def _row(election: ElectionView, nodes_max: int) -> dict[str, Any]:
    status = election.status
    shortened = replace(
        status,
        leaders=status.leaders[:nodes_max],
        standbys=status.standbys[:nodes_max],
        keys=status.keys[:nodes_max],
        troubled_keys=status.troubled_keys[:nodes_max],
        slots=status.slots[:nodes_max],
        empty_slots=status.empty_slots[:nodes_max],
        lost_leases=status.lost_leases[:NODES_PER_ROW],
        notices=status.notices[:NODES_PER_ROW],
    )
    # In a supervisor, one node leads many keys.
    nodes = list(dict.fromkeys(leader.node_id for leader in status.leaders))
    return {
        **plain(shortened),
        "nodes": nodes[:nodes_max],
        "nodes_found": len(nodes),
        "leaders_found": len(status.leaders),
        "standbys_found": len(status.standbys),
        "problem": election.problems[0].kind if election.problems else None,
    }


def _searched_text(status: ElectionStatus) -> str:
    return " ".join([status.name, *(leader.node_id for leader in status.leaders), *status.standbys]).lower()


def listing(elections: Sequence[ElectionView], search: str, show: str, page: int) -> dict[str, Any]:
    """Return one page of the elections whose name, leaders or standbys contain every word of ``search``."""
    found = list(filter(_FILTERS.get(show, _FILTERS["all"]), elections))
    for term in search.lower().split():
        found = [each for each in found if term in _searched_text(each.status)]
    pages = max(1, math.ceil(len(found) / PAGE_ROWS))
    page = max(1, min(page, pages))
    start = (page - 1) * PAGE_ROWS
    return {
        "counts": {name: sum(bool(matches(each)) for each in elections) for name, matches in _FILTERS.items()},
        "states": Counter(each.status.state for each in elections),
        "found": len(found),
        "page": page,
        "pages": pages,
        "first": start + 1,
        "elections": [_row(each, NODES_PER_ROW) for each in found[start : start + PAGE_ROWS]],
    }


def details(election: ElectionView) -> dict[str, Any]:
    return {**_row(election, NODES_MAX), "problems": [problem_row(each) for each in election.problems]}


def other_leases(
    leases: Sequence[LeaseInfo], elections: Sequence[ElectionView], jobs: Iterable[str]
) -> list[LeaseInfo]:
    """Return the leases that belong to no election and no job."""
    names = {*jobs, *(each.status.name for each in elections)}
    supervisors = [each.status.name for each in elections if each.status.kind == "supervisor"]
    names.update(map(process_list_lease, supervisors))
    keys = tuple(f"{name}/" for name in supervisors)
    return [
        each for each in leases if not (each.name in names or each.name.startswith(keys) or is_job_lease(each.name))
    ]

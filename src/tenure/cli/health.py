"""``tenure health``: list everything that needs an operator's attention."""

from __future__ import annotations

import argparse
import contextlib
import math

from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, JSON
from tenure.cli.output import emit, emit_json, moment, printable
from tenure.core.plain import plain
from tenure.core.problems import Problem, runbook_link
from tenure.runtime.errors import CoordinationError
from tenure.runtime.steps import without_loop

DESCRIPTION = """
List everything that needs an operator's attention: in the backend, in elections and in jobs. Each
problem says what to do, and names its entry in the documentation's page Troubleshooting. The
dashboard, its metrics and the alerts show the same list.

If the backend is unreachable or has no quorum, that is the problem, and elections and jobs are not
checked. A store that rejects a small test write is also reported as unreachable. A grace period is
shown with its remaining time, and is a problem unless the store is new.
A notice, such as that all replicas run on one machine, is not a problem. For advice on the
configuration, run the doctor command.

exit status: 0 if there are no problems; 1 if there are any, including an unreachable backend.
"""
EXAMPLE = """
examples:
  {prog} health --connect 127.0.0.1:7101
  {prog} health --connect 127.0.0.1:7101 --json
"""


def declare(parser: Parser) -> None:
    parser.add_options((*CLIENT, JSON))


def check(args: argparse.Namespace) -> tuple[list[Problem], list[str], float]:
    """Return the problems, the notices, and the seconds left in the backend's grace period."""
    from tenure.health.backend import backend_notices
    from tenure.health.check import OUTAGES, read_facts

    with open_coordinator(args, wait=False) as coordinator:
        problems = coordinator.problems()
        notices = []
        grants_in_s = 0.0
        if not any(each.kind in OUTAGES for each in problems):
            with contextlib.suppress(CoordinationError):
                facts = without_loop(read_facts(coordinator))
                notices = backend_notices(facts)
                grants_in_s = facts.grants_in_s
    return problems, notices, grants_in_s


def countdown(grants_in_s: float) -> str:
    return f"the backend is in its grace period and grants no leases for another {math.ceil(grants_in_s)} s"


def execute(args: argparse.Namespace) -> int:
    problems, notices, grants_in_s = check(args)
    if args.json:
        emit_json({"problems": plain(problems), "notices": notices, "grants_in": grants_in_s})
        return int(bool(problems))
    for each in problems:
        title = f"{each.area} {each.subject}: {each.kind}, since {moment(each.since)}"
        emit(f"{printable(title)}\n    {printable(each.message)}\n    See {runbook_link(each.area, each.kind)}\n")
    for notice in notices:
        emit(f"notice: {printable(notice)}\n")
    count = f"{len(problems) or 'no'} problem{'' if len(problems) == 1 else 's'}"
    emit(f"{count}; {countdown(grants_in_s)}\n" if grants_in_s else f"{count}\n")
    return int(bool(problems))

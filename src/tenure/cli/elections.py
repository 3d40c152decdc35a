"""``tenure elections``: list the elections, show the details of some, or forget one."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, JSON
from tenure._settings.option import Option
from tenure.cli.main import EXIT_FAILURE, report_problem
from tenure.cli.output import emit, emit_json, moment, printable, table
from tenure.core.plain import plain
from tenure.runtime.errors import UsageError
from tenure.runtime.steps import without_loop
from tenure.runtime.text import plural

if TYPE_CHECKING:
    from tenure.electors.reports.status import ElectionError, ElectionStatus

NODES_IN_TABLE: Final = 3
ERROR_COLUMNS: Final = 80

DESCRIPTION = """
List the leaders, latches, supervisors and recently used elector names, with who leads, the standbys,
a leader's last success and the last error. With NAME, show the details of each election whose name
starts with it, including why a strategy chose the leader.

states:
  led          somebody leads
  leaderless   there are participants, but none of them leads
  idle         an elector is between its runs, a supervisor has no keys, or a command has completed
  pending      a migration has not been applied yet
  applied      a migration is done
  stopped      the last participants closed in an orderly way
  dead         the last participants crashed or failed

The state is followed by "hung" while some of the work makes no progress, and by the number of
a supervisor's failing keys. The details give the reason for each key that is failing or waiting.

A crashed leader is listed until its lease expires, and a crashed standby for up to 15 seconds. A
stopped or dead election stays until you forget it.
"""
EXAMPLE = """
examples:
  {prog} elections --connect 127.0.0.1:7101
  {prog} elections --connect 127.0.0.1:7101 --json
  {prog} elections consumer --connect 127.0.0.1:7101
  {prog} elections --forget old-consumer --connect 127.0.0.1:7101
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} [NAME] --connect URL|HOST:PORT [OPTIONS]"
    parser.add_argument("name", metavar="NAME", nargs="?", default="", help="an election's name, or its beginning")
    parser.add_options(
        (
            *CLIENT,
            Option(
                "--forget",
                "remove this stopped, dead or idle election from the list and the health check",
                str,
                metavar="NAME",
                named="TENURE_ELECTIONS_FORGET",
            ),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.core import arguments
    from tenure.electors.reports.editing import forget_election
    from tenure.electors.reports.status import read_elections

    arguments.prefix(args.name)
    if args.forget is not None:
        if args.name:
            raise UsageError("--forget cannot be combined with another name", "pass only --forget NAME")
        arguments.name(args.forget)
        with open_coordinator(args) as coordinator:
            without_loop(forget_election(coordinator, args.forget))
        if args.json:
            emit_json({"forgotten": args.forget})
        else:
            emit(f"{args.forget} is forgotten\n")
        return 0
    with open_coordinator(args) as coordinator:
        found = without_loop(read_elections(coordinator, args.name))
    if args.json:
        emit_json({"elections": plain(found)})
    elif not args.name:
        emit(_table(found))
    elif found:
        emit("\n".join(map(_details, found)))
    else:
        return report_problem(f"no election's name starts with {args.name!r}", "omit it to list all", EXIT_FAILURE)
    return 0


def _table(elections: Sequence[ElectionStatus]) -> str:
    rows = [
        (
            each.name,
            each.kind,
            _state(each),
            _some(list(dict.fromkeys(leader.node_id for leader in each.leaders))),
            _some(each.standbys),
            _worst_success(each),
            each.last_error and _error_summary(each.last_error)[:ERROR_COLUMNS],
        )
        for each in elections
    ]
    text = table(("name", "kind", "state", "leaders", "standbys", "last success", "last error"), rows)
    return text + f"{plural(len(rows), 'election')}\n"


def _state(election: ElectionStatus) -> str:
    state = f"{election.state}, hung" if election.hang else election.state
    return f"{state}, {plural(election.failing_count, 'key')} failing" if election.failing_count else state


def _last_success(at: datetime | None) -> str:
    return "none" if at is None else moment(at)


def _worst_success(election: ElectionStatus) -> str | None:
    lacking = [each.slot for each in election.slots if each.last_success is None]
    if 0 < len(lacking) < len(election.slots):
        return f"none in slot {lacking[0]}"
    return _last_success(election.last_success) if election.slots else None


def _some(nodes: Sequence[str]) -> str:
    more = len(nodes) - NODES_IN_TABLE
    return ", ".join(nodes[:NODES_IN_TABLE]) + (f" and {more} more" if more > 0 else "")


def _error_summary(error: ElectionError) -> str:
    note = "(recovered) " if error.over else f"({error.count} in a row) " if error.count > 1 else ""
    return note + error.message


def _details(election: ElectionStatus) -> str:
    is_group = election.max_leaders > 1
    kind: str = election.kind
    if is_group:
        kind += f" with up to {election.max_leaders} leaders"
    error = election.last_error
    places = [f"key {key}, " for key in election.keys] or [
        f"slot {each.slot}, " if is_group else "" for each in election.leaders
    ]
    marks = {each.key: f" {each.state}: {each.reason}" for each in election.troubled_keys}
    notes = [marks.pop(key, "") for key in election.keys] or [""] * len(places)
    lines = [
        ("name", election.name),
        ("kind", kind),
        ("state", _state(election)),
        *(
            ("leader", f"{each.node_id} ({place}token {each.token}, since {moment(each.acquired_at)}){note}")
            for place, each, note in zip(places, election.leaders, notes, strict=True)
        ),
        *(("leader", f"none (key {key}){mark}") for key, mark in marks.items()),
        *(("last leader", message) for message in election.lost_leases),
        ("standbys", ", ".join(election.standbys) or "none"),
        ("strategy", election.strategy),
        ("reason", election.choice),
        *(
            ("last success", _last_success(each.last_success) + (f" (slot {each.slot})" if is_group else ""))
            for each in election.slots
        ),
        ("hung", election.hang),
        ("warning", election.warning),
        *(("notice", notice) for notice in election.notices),
        ("cannot compete", election.acquire_error),
        ("last error", _error_summary(error) if error else ""),
        ("failed on", f"{error.node_id} at {moment(error.at)}" if error else ""),
        ("last active", moment(election.last_active)),
    ]
    return "".join(f"{label:<16}{printable(text)}\n" for label, text in lines if text)

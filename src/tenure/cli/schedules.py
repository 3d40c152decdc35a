"""``schedules``: pause, resume and run schedules, and show what ran when."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING

from tenure.cli.options import CLIENT, JSON, Action, Option, Parser, open_coordinator
from tenure.cli.output import background_stderr, duration, emit, emit_json, moment, plain, table, yes_no
from tenure.core.errors import UsageError

if TYPE_CHECKING:
    from tenure.core.schedule_records import ScheduledRun, Schedules


def _declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect HOST:PORT [OPTIONS]"
    parser.add_argument("name", metavar="NAME", help="the name of the schedule")
    parser.add_options((*CLIENT, JSON))


def _row(run: ScheduledRun) -> tuple[object, ...]:
    took = duration((run.ended - run.began).total_seconds()) if run.ended else None
    return moment(run.due), moment(run.began), took, run.outcome, run.node_id, run.token


def _action(name: str, summary: str, description: str, verb: Callable[[Schedules, str], None] | None = None) -> Action:
    """An action that calls ``verb`` and then shows the schedule."""

    def execute(args: argparse.Namespace) -> int:
        with open_coordinator(args) as coordinator:
            if verb is not None:
                verb(coordinator.schedules, args.name)
            state = coordinator.schedules.state(args.name)
        if args.json:
            emit_json(plain(state))
            return 0
        paused, requested = "paused" if state.paused else "not paused", ", and a run is requested" if state.requested else ""
        emit(f"{state.name} is {paused}{requested}\n\n")
        emit(table(("for", "began", "took", "outcome", "process", "token"), [_row(run) for run in state.runs]))
        return 0

    example = f"example:\n  {{prog}} schedules {name} nightly-report --connect 127.0.0.1:7101"
    return Action(summary, description, example, _declare, execute)


def _declare_list(parser: Parser) -> None:
    parser.add_options((*CLIENT, Option("--prefix", "list only names that begin with this", str, "", metavar="TEXT"), JSON))


def _list(args: argparse.Namespace) -> int:
    with open_coordinator(args) as coordinator:
        schedules = coordinator.schedules
        states = []
        for name in schedules.names(args.prefix):
            try:
                states.append(schedules.state(name))
            except UsageError as error:
                background_stderr.write(f"tenure: {name} is left out: {error.detail}\n")
    if args.json:
        emit_json({"schedules": plain(states)})
        return 0
    rows = [(state.name, yes_no(state.paused), *(_row(state.runs[0]) if state.runs else [None] * 6)) for state in states]
    emit(table(("schedule", "paused", "last for", "began", "took", "outcome", "process", "token"), rows))
    return 0


ACTIONS = {
    "list": Action(
        "list all schedules and their last runs",
        "List the schedules that have run, or that somebody has paused or asked to run, each with its last run.",
        "example:\n  {prog} schedules list --connect 127.0.0.1:7101",
        _declare_list,
        _list,
    ),
    "show": _action(
        "show",
        "show what ran when",
        "Show whether a schedule is paused, and its newest 20 runs. The outcome is unknown if the process died or lost its lease.",
    ),
    "pause": _action(
        "pause",
        "let no further run begin",
        "Pause a schedule in all processes. A run that has begun goes on. Times that pass during the pause are left out.",
        lambda schedules, name: schedules.pause(name),
    ),
    "resume": _action(
        "resume",
        "end a pause",
        "End the pause of a schedule. The next run is for the first time after now.",
        lambda schedules, name: schedules.resume(name),
    ),
    "run": _action(
        "run",
        "run it once, soon",
        "Ask for one run, even of a paused schedule. One of the processes that have the schedule begins within five seconds.",
        lambda schedules, name: schedules.run_now(name),
    ),
}

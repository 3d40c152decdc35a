"""``jobs``: show all jobs and schedules, steer them, and answer their doubts."""

from __future__ import annotations

import argparse
import json
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tenure.cli.options import CLIENT, JSON, Action, Parser, open_coordinator
from tenure.cli.output import background_stderr, duration, emit, emit_json, moment, plain, printable, table
from tenure.core.errors import UsageError

if TYPE_CHECKING:
    from tenure.core.jobs.registry import JobState
    from tenure.core.jobs.runs import Doubt, RunState
    from tenure.core.jobs.schedules import ScheduledRun
    from tenure.core.jobs.verbs import Jobs

EXIT_PERSON_NEEDED = 1
STATES = ("ready", "running", "waiting", "in_doubt", "failed", "done", "cancelled")
# Answers about one run never come from the environment, so these are no ``Option``.
ARGUMENTS: dict[str, tuple[str, dict[str, Any]]] = {
    "JOB": ("job", {"metavar": "JOB", "help": "the name of the job or schedule"}),
    "[JOB]": ("job", {"metavar": "JOB", "nargs": "?", "help": "list the runs of this job"}),
    "ID": ("id", {"metavar": "ID", "help": "the id of the run"}),
    "[ID]": ("id", {"metavar": "ID", "nargs": "?", "help": "show this run"}),
    "ID...": ("ids", {"metavar": "ID", "nargs": "+", "help": "the ids of the runs"}),
    "[ID...]": ("ids", {"metavar": "ID", "nargs": "*", "help": "the ids of the runs"}),
    "--failed": ("--failed", {"action": "store_true", "help": "all failed runs of the job, instead of ids"}),
    "--state": (
        "--state",
        {"choices": STATES, "metavar": "STATE", "help": f"list the runs in this state: {', '.join(STATES)}"},
    ),
    "--done": ("--done", {"action": "store_true", "help": "the call has happened"}),
    "--result": ("--result", {"metavar": "JSON", "help": "with --done: what the step returns"}),
    "--not-done": (
        "--not-done",
        {"action": "store_true", "help": "it has not, so the step calls again; end its sender first"},
    ),
    "--new-key": ("--new-key", {"action": "store_true", "help": "with --not-done: call with another idempotency key"}),
    "--token": ("--token", {"type": int, "metavar": "N", "help": "answer only for the call with this token"}),
    "--version": ("--version", {"type": int, "metavar": "N", "help": "hand the run to this version of the job"}),
    "--below": (
        "--below",
        {"type": int, "metavar": "N", "help": "pause only the processes with a lower version of the job"},
    ),
}


def _action(
    usage: str, summary: str, description: str, example: str, work: Callable[[Jobs, argparse.Namespace], int]
) -> Action:
    def declare(parser: Parser) -> None:
        words = [word for word in usage.split() if not word.startswith("--")]
        parser.usage = f"{parser.prog} {' '.join(words)} --connect HOST:PORT [OPTIONS]"
        for word in usage.split():
            name, settings = ARGUMENTS[word]
            parser.add_argument(name, **settings)
        parser.add_options((*CLIENT, JSON))

    def execute(args: argparse.Namespace) -> int:
        with open_coordinator(args) as coordinator:
            return work(coordinator.jobs, args)

    return Action(
        summary, description, f"example:\n  {{prog}} jobs {example} --connect 127.0.0.1:7101", declare, execute
    )


def _runs_table(runs: Sequence[RunState]) -> str:
    rows = [(run.job, run.id, run.state, run.version, run.tries, run.after, run.error) for run in runs]
    return table(("job", "run", "state", "version", "tries", "after", "error"), rows)


def _calls_table(calls: Sequence[Doubt]) -> str:
    rows = [(call.job, call.id, call.step, call.key, call.token, call.node_id, moment(call.sent)) for call in calls]
    return table(("job", "run", "step", "key", "token", "sender", "sent"), rows)


def _job_row(job: JobState) -> tuple[object, ...]:
    last = f"{moment(job.runs[0].due)} {job.runs[0].outcome}" if job.runs else None
    counts = ", ".join(f"{count} {state}" for state, count in sorted(Counter(run.state for run in job.open).items()))
    after = next((run.after for run in job.open if run.after is not None), None)
    return (
        job.name,
        job.kind,
        job.times,
        "paused" if job.paused else moment(job.next_run),
        last,
        counts,
        after,
        job.error,
    )


def _history_row(run: ScheduledRun) -> tuple[object, ...]:
    took = duration((run.ended - run.began).total_seconds()) if run.ended else None
    return moment(run.due), moment(run.began), took, run.outcome, run.node_id, run.token


def _states(jobs: Jobs) -> list[JobState]:
    found = []
    for name in jobs.names():
        try:
            found.append(jobs.state(name))
        except UsageError as error:
            background_stderr.write(f"tenure: {printable(name)} is left out: {error.detail}\n")
    return found


def _list(jobs: Jobs, args: argparse.Namespace) -> int:
    everything = args.job is None and args.state is None
    states = _states(jobs) if args.job is None else [jobs.state(args.job)]
    if args.job is not None and states[0].kind != "job":
        return _show_job(jobs, args)
    runs = (
        [run for job in states for run in job.open]
        if args.state is None
        else list(jobs.runs(args.job, state=args.state))
    )
    stuck = [run for job in states for run in job.stuck if args.state in (None, run.state)]
    twice = jobs.twice(args.job) if args.state is None else []
    if args.json:
        emit_json({"jobs": plain(states), "runs": plain(stuck if everything else runs), "twice": plain(twice)})
    elif everything:
        emit(
            table(("job", "kind", "times", "next", "last", "open", "after", "error"), [_job_row(job) for job in states])
        )
        emit(f"\nThese runs need you:\n\n{_runs_table(stuck)}" if stuck else "")
    else:
        emit(_runs_table(runs))
    if twice and not args.json:
        emit(f"\nThese calls may have happened twice:\n\n{_calls_table(twice)}")
    return EXIT_PERSON_NEEDED if stuck or twice else 0


def _show_job(jobs: Jobs, args: argparse.Namespace) -> int:
    job = jobs.state(args.job)
    if args.json:
        emit_json(plain(job))
        return 0
    paused = "paused" if job.paused else f"paused below version {job.below}" if job.below else "not paused"
    emit(f"{printable(job.name)} is {paused}{', and a run is requested' if job.requested else ''}\n")
    emit(f"times: {printable(job.times)}; next run: {moment(job.next_run)}\n" if job.times else "")
    emit(f"last error: {printable(job.error)}\n" if job.error else "")
    rows = [_history_row(run) for run in job.runs]
    emit("\n" + table(("for", "began", "took", "outcome", "process", "token"), rows) if rows else "")
    emit("\n" + _runs_table(job.open) if job.open else "")
    return 0


def _show(jobs: Jobs, args: argparse.Namespace) -> int:
    if args.id is None:
        return _show_job(jobs, args)
    run = jobs.run(args.job, args.id)
    if args.json:
        emit_json(plain(run))
        return 0
    emit(_runs_table([run]))
    if run.doubt is not None:
        emit(f"\n{_calls_table([run.doubt])}\nAsk the service whether this call has happened. ")
        emit(
            f"Before you answer --not-done, end the process {printable(run.doubt.node_id)}: if it is only frozen, it may still call.\n"
        )
    return 0


def _resolve(jobs: Jobs, args: argparse.Namespace) -> int:
    if args.done == args.not_done:
        raise UsageError("the answer is missing, or there are two", "give either --done or --not-done")
    try:
        result = None if args.result is None else json.loads(args.result)
    except ValueError:
        raise UsageError(
            f"--result {args.result!r} is not JSON", "a text needs quotes: --result '\"ch_123\"'"
        ) from None
    # All are looked at first, so that a wrong id changes nothing.
    doubts = [jobs.run(args.job, id).doubt or id for id in args.ids]
    if wrong := [id for id in doubts if isinstance(id, str)]:
        raise UsageError(f"run {wrong[0]!r} is not in doubt", "nothing was changed")
    calls = [call for call in doubts if not isinstance(call, str)]
    for call in calls:
        jobs.resolve(
            args.job, call.id, done=args.done, result=result, new_key=args.new_key, token=args.token or call.token
        )
        if not args.json:
            again = f"calls again. Make sure that its sender {call.node_id} has ended"
            emit(printable(f"{call.id}: step {call.step} {'is done' if args.done else again}") + "\n")
    if args.json:
        emit_json({"resolved": plain(calls)})
    return 0


def _retry(jobs: Jobs, args: argparse.Namespace) -> int:
    if bool(args.ids) == args.failed:
        raise UsageError("it is not clear which runs to retry", "give either their ids or --failed")
    # All are looked at first, so that a wrong id changes nothing.
    runs = [jobs.run(args.job, id) for id in args.ids] or [
        run for run in jobs.state(args.job).open if run.state == "failed"
    ]
    for run in runs:
        jobs.retry(args.job, run.id, version=args.version)
        emit("" if args.json else printable(f"{run.id} goes on") + "\n")
    if args.json:
        emit_json({"retried": [run.id for run in runs]})
    return 0


def _then_show(verb: Callable[[Jobs, argparse.Namespace], None]) -> Callable[[Jobs, argparse.Namespace], int]:
    def work(jobs: Jobs, args: argparse.Namespace) -> int:
        verb(jobs, args)
        return _show(jobs, args) if "id" in args else _show_job(jobs, args)

    return work


ACTIONS = {
    "list": _action(
        "[JOB] --state",
        "list all jobs and schedules, or runs",
        "List all jobs and schedules. With JOB or --state, list runs. The exit status is 1 if something that is listed needs a person.",
        "list billing --state in_doubt",
        _list,
    ),
    "show": _action(
        "JOB [ID]",
        "show what ran when, or one run",
        "Show a job's times and its newest 20 runs. With ID, show that run, and the step, key and sender of its doubt.",
        "show billing",
        _show,
    ),
    "resolve": _action(
        "JOB ID... --done --result --not-done --new-key --token",
        "answer a doubt",
        "Say whether the call has happened that a run is in doubt about. Before --not-done, end the sender that 'show' names.",
        "resolve billing 2026-01-01T02:00:00Z:17 --done",
        _resolve,
    ),
    "retry": _action(
        "JOB [ID...] --failed --version",
        "let failed runs go on",
        "Let runs go on now, with all their tries. Steps that are done stay done.",
        "retry billing 2026-01-01T02:00:00Z:17",
        _retry,
    ),
    "cancel": _action(
        "JOB ID",
        "end a run for good",
        "End an open run for good. If it is running, it stops before one of its next steps or items.",
        "cancel billing 2026-01-01T02:00:00Z",
        _then_show(lambda jobs, args: jobs.cancel(args.job, args.id)),
    ),
    "pause": _action(
        "JOB --below",
        "let no further run begin",
        "Pause a job or a schedule in all processes. A loop stops after its present item. Times that pass meanwhile are left out.",
        "pause billing",
        _then_show(lambda jobs, args: jobs.pause(args.job, below=args.below)),
    ),
    "resume": _action(
        "JOB",
        "end a pause",
        "End the pause of a job or a schedule. The next scheduled run is for the first time after now.",
        "resume billing",
        _then_show(lambda jobs, args: jobs.resume(args.job)),
    ),
    "run": _action(
        "JOB",
        "run it once, soon",
        "Ask for one more run, even during a pause. It begins within five seconds, and repeats all effects with new idempotency keys. "
        "To finish a run that has failed, use 'retry'.",
        "run billing",
        _then_show(lambda jobs, args: jobs.run_now(args.job)),
    ),
}

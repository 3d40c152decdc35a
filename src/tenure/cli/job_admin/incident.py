"""``tenure incident``: show or answer the incident that a failover, restore or copy of the store has opened."""

from __future__ import annotations

import argparse
import sys
import textwrap
import time
from datetime import datetime
from typing import Final

from tenure._coordinator import Coordinator
from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, JSON
from tenure.cli.health import countdown
from tenure.cli.job_admin.job_runs import confirm
from tenure.cli.output import emit, emit_json, printable
from tenure.core.plain import plain
from tenure.health.backend import utc
from tenure.health.check import read_facts
from tenure.jobs.admin.recovery import (
    EFFECTS,
    STOP_ORIGINAL,
    Incident,
    affected_jobs,
    check_answer,
    held_work,
    suggested_time,
    summary,
)
from tenure.jobs.admin.typed_times import aware_time
from tenure.jobs.model.incidents import Answer
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.runtime.text import program

DESCRIPTION = """
When the store may have lost writes, as after a failover, a restore or an upgrade, tenure holds the
work that is not safe to repeat until you say what happened. Without an answer, this command shows
the incident, what is held, and what each answer does. It waits for the store's grace period to end.

tenure cannot detect every restore or copy. If no incident is open, --restored-to and --copy declare
one. Do that before you start any worker.

exit status: 0 if no incident is open afterwards; 1 if one is, or if the answer was not recorded.
"""
EXAMPLE = """
examples:
  {prog} incident --connect postgresql://db/shop
  {prog} incident --restored-to 2026-01-01T02:00:00Z --connect postgresql://db/shop
"""
FLAGS: Final[dict[Answer, str]] = {"nothing_lost": "--nothing-lost", "restored": "--restored-to TIME", "copy": "--copy"}
GRACE_POLL_S: Final = 0.2


def declare(parser: Parser) -> None:
    # These are plain argparse arguments, because they must never be read from the environment.
    answers = parser.add_mutually_exclusive_group()
    answers.add_argument("--nothing-lost", action="store_true", help="every write survived, as in an upgrade")
    answers.add_argument("--restored-to", metavar="TIME", help="a failover or restore lost the writes after this time")
    answers.add_argument("--copy", action="store_true", help="this is a copy, and the original does the work")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_options((*CLIENT, JSON))


def execute(args: argparse.Namespace) -> int:
    restored_to = None if args.restored_to is None else aware_time(args.restored_to, "--restored-to")
    answer: Answer = "nothing_lost" if args.nothing_lost else "copy" if args.copy else "restored"
    with open_coordinator(args) as coordinator:
        found = _after_grace_period(coordinator)
        affected = without_loop(affected_jobs(JobStorage(coordinator)))
        if answer == "restored" and restored_to is None:
            _show(found, affected, as_json=args.json)
            return int(found is not None)
        check_answer(answer, restored_to, time.time(), is_open=found is not None)
        situation = "No incident is open, so this declares one." if found is None else summary(found)
        advice = "first make sure that no worker can still write to the old database"
        if answer == "copy":
            advice = "check that this is not the original"
        effect = EFFECTS[answer]
        if restored_to is not None:
            effect = f"{_describe_time(restored_to, found)} {effect}"
            effect += f" Affected jobs: {'; '.join(affected) or 'none'}."
        confirm(args, f"an answer cannot be undone. {situation} {effect.rstrip('.')}", advice)
        coordinator.jobs.answer_incident(answer, restored_to=restored_to, id=found.id if found else 0)
    if args.json:
        emit_json(plain({"answer": answer, "restored_to": restored_to}))
    else:
        emit(_paragraph(f"The answer was recorded. {effect}"))
    return 0


def _describe_time(restored_to: datetime, found: Incident | None) -> str:
    text = f"Your answer is that writes since {utc(restored_to.timestamp())} may be missing."
    if found is not None and found.since is not None and restored_to > found.since:
        text += (
            f" That is later than the suggested {suggested_time(found)}, so steps that ran in between may be "
            "repeated without warning."
        )
    return text


def _after_grace_period(coordinator: Coordinator) -> Incident | None:
    if grants_in_s := without_loop(read_facts(coordinator)).grants_in_s:
        sys.stderr.write(f"tenure: waiting, because {countdown(grants_in_s)}\n")
        while not coordinator.ready():
            time.sleep(GRACE_POLL_S)
    return coordinator.jobs.incident()


def _paragraph(text: str, indent: str = "") -> str:
    return textwrap.fill(printable(text), 100, initial_indent=indent, subsequent_indent=indent) + "\n"


def _show(found: Incident | None, affected: list[str], *, as_json: bool) -> None:
    if as_json:
        emit_json(plain({"incident": found, "affected": affected} if found else {"incident": None}))
    elif found is None:
        emit("no incident is open\n")
    else:
        emit(_paragraph(summary(found)) + "\nHeld so far:\n")
        emit("".join(_paragraph(line, "    ") for line in held_work(found) or ["nothing"]))
        emit("\nAffected if writes were lost:\n" + "".join(_paragraph(line, "    ") for line in affected or ["no job"]))
        emit("\n" + _paragraph(f"{STOP_ORIGINAL} Then give one of these answers:"))
        for answer, flag in FLAGS.items():
            emit(f"\n{flag}\n{_paragraph(EFFECTS[answer], '    ')}")
        if suggested := suggested_time(found):
            emit("\nIf a failover or restore has lost writes, run:\n")
            emit(f"    {program()} incident --restored-to {suggested}\n")

"""``tenure step-down``: ask a leader to hand over to a standby."""

from __future__ import annotations

import argparse
import contextlib
import time
from typing import TYPE_CHECKING, Final

from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, JSON
from tenure._settings.option import Option
from tenure._settings.parsers import count, seconds
from tenure.cli.output import emit, emit_json, printable
from tenure.core.limits import MAX_LEADERS_MAX, STEP_DOWN_MAX_S
from tenure.core.plain import plain
from tenure.runtime.errors import CoordinationError
from tenure.runtime.steps import without_loop
from tenure.runtime.text import program

if TYPE_CHECKING:
    from tenure._coordinator import Coordinator
    from tenure.core.values import LeaderInfo

WAIT_S: Final = 60.0
POLL_S: Final = 0.2

DESCRIPTION = """
Ask the leader of the election NAME to step down, and print the new leader. The leader notices within
about two seconds. It stops its work, releases the lease, and becomes a standby. Unlike with 'revoke',
the lease is renewed until the work has stopped. The other workers of its replica leave the lease to
another replica, if there is one.

A strategy with preempt_after gives the lease back to a preferred leader. Pass --for to prevent that
during maintenance. A restart of its process ends that time.

exit status: 0 once there is a new leader, and 1 if the request was refused or --wait has passed.
"""
EXAMPLE = """
examples:
  {prog} step-down consumer --connect 127.0.0.1:7101
  {prog} step-down shards --node web-1:4242 --for 600 --connect 127.0.0.1:7101
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect URL|HOST:PORT [OPTIONS]"
    parser.add_argument("name", metavar="NAME", help="the name of the election")
    parser.add_options(
        (
            *CLIENT,
            Option(
                "--slot",
                "in a group with several leaders, the slot of the one to step down",
                count(0, MAX_LEADERS_MAX - 1),
                metavar="N",
                named="TENURE_STEP_DOWN_SLOT",
            ),
            Option("--node", "step down only this node id", str, metavar="ID", named="TENURE_STEP_DOWN_NODE"),
            Option(
                "--for",
                "seconds for which the leader's replica stays out of the election, unless nobody else is left",
                seconds(0, STEP_DOWN_MAX_S),
                0.0,
                metavar="DURATION",
                named="TENURE_STEP_DOWN_FOR",
            ),
            Option(
                "--wait",
                "seconds to wait for the new leader",
                seconds(1, 24 * 3600),
                WAIT_S,
                metavar="DURATION",
                named="TENURE_STEP_DOWN_WAIT",
            ),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.core import arguments
    from tenure.electors.reports.step_downs import request_step_down, withdraw_step_down

    arguments.name(args.name)
    with open_coordinator(args) as coordinator:
        old = without_loop(request_step_down(coordinator, args.name, args.slot, vars(args)["for"], node_id=args.node))
        try:
            new = _wait_for_successor(coordinator, args.name, old, args.wait)
        except BaseException:
            # Otherwise a leader that is frozen now would step down at some unexpected time.
            with contextlib.suppress(CoordinationError):
                without_loop(withdraw_step_down(coordinator, args.name, old.token))
            raise
    if args.json:
        emit_json({"name": args.name, "former": plain(old), "leader": plain(new)})
    else:
        emit(printable(f"{old.node_id} stepped down; {new.node_id} now leads {args.name} (token {new.token})") + "\n")
    return 0


def _wait_for_successor(coordinator: Coordinator, name: str, old: LeaderInfo, wait_s: float) -> LeaderInfo:
    from tenure.electors.reports.step_downs import has_begun

    until = coordinator.monotonic() + wait_s
    while True:
        leaders = coordinator.group_state(name).leaders
        holder = next((each for each in leaders if each.slot == old.slot), None)
        if holder is not None and holder.token > old.token and without_loop(has_begun(coordinator, name, holder)):
            if holder.node_id == old.node_id:
                raise CoordinationError(
                    f"{old.node_id} stepped down, but the same node id leads {name!r} again",
                    "check that a standby is eligible and responsive, and that each process has its own node id",
                )
            return holder
        if coordinator.monotonic() < until:
            time.sleep(POLL_S)
        elif holder is None or holder.token > old.token:
            raise CoordinationError(
                f"{old.node_id} stepped down, but nobody has taken over {name!r} within {wait_s:g} s",
                f"see '{program()} elections {name}'",
            )
        else:
            raise CoordinationError(
                f"{old.node_id} still holds {name!r} after {wait_s:g} s",
                "it releases the lease when its work returns, so allow for a long call with --wait; "
                f"if that hangs, restart it or run '{program()} revoke {name}'",
            )

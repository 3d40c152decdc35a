"""``tenure doctor``: report the problems of the health check, and advise on the configuration of the backend."""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator
from typing import Final

from tenure._options import Parser
from tenure._settings.names import CLIENT, JSON
from tenure.cli import health
from tenure.cli.findings import CLOCK_SKEW_MAX_S, Finding
from tenure.cli.output import emit, emit_json, printable
from tenure.core.plain import plain
from tenure.health.backend import utc
from tenure.runtime.errors import UsageError
from tenure.runtime.text import plural, program

DESCRIPTION = """
Check the configuration of the backend, and suggest a fix for each finding. The problems that the
health command lists are included as errors.

For a Raft group, pass the address of any node. The command checks all nodes, their machines and the
current leases. For a store, pass its URL. The command checks the store's settings and its clock.

exit status: 0 if no action is needed; 1 if there is a warning or an error; 69 if the backend is
unreachable.
"""
EXAMPLE = """
examples:
  {prog} doctor --connect 127.0.0.1:7101
  {prog} doctor --connect 127.0.0.1:7101 --json
"""


def declare(parser: Parser) -> None:
    parser.add_options((*CLIENT, JSON))


def execute(args: argparse.Namespace) -> int:
    if isinstance(args.connect, str):
        findings = list(_check_store(args.connect, args.timeout))
    else:
        from tenure.cli.group import checks

        findings = checks.examine(args)
    findings[:0] = _check_health(args)
    findings.sort(key=lambda finding: ("error", "warning", "notice").index(finding.severity))
    if args.json:
        emit_json({"findings": plain(findings)})
    else:
        for finding in findings:
            emit(f"{finding.severity}: {printable(finding.text)}\n    {printable(finding.remedy)}\n")
        emit(f"{plural(len(findings), 'finding')}\n")
    return int(any(finding.severity != "notice" for finding in findings))


def _check_health(args: argparse.Namespace) -> Iterator[Finding]:
    problems, notices, grants_in_s = health.check(args)
    for each in problems:
        text, _, remedy = each.message.partition(". ")
        if each.kind == "recovering" and grants_in_s:
            text += f", in {math.ceil(grants_in_s)} s"
        yield Finding("error", text if each.area == "backend" else f"{each.area} {each.subject}: {text}", remedy)
    for notice in notices:
        text, _, remedy = notice.partition(". ")
        yield Finding("notice", text, remedy)
    if grants_in_s and not any(each.kind == "recovering" for each in problems):
        yield Finding(
            "notice", health.countdown(grants_in_s), f"wait until it ends, or on a new store run {program()} init"
        )


_CAUSES: Final = {
    "restart": "crash",
    "failover": "failover or point-in-time recovery",
    "copy": "restore from a dump, copy or truncation",
    "unknown": "possible loss of data",
}


def _check_store(url: str, timeout_s: float) -> Iterator[Finding]:
    from tenure.stores import connect, lookup
    from tenure.stores.rules.losses import last_loss

    if not lookup.is_url(url):
        raise UsageError(f"doctor cannot check {url}", "pass the addresses of Raft nodes or the URL of a store")
    target = lookup.find(url)
    promises, _, ahead_s, root = connect.examine(target, timeout_s)
    for warning in promises.warnings:
        text, _, remedy = warning.partition(". ")
        yield Finding("warning", text, remedy)
    if abs(ahead_s) > CLOCK_SKEW_MAX_S + target.provider.clock_step:
        yield Finding(
            "warning",
            f"the store's clock differs from this machine's by {abs(ahead_s):.1f} s",
            "enable NTP on both machines",
        )
    if root.cause is not None:
        since = f"since {utc(root.suspect_since)}" if root.suspect_since else "before that"
        if (loss := last_loss(root)) is not None and loss[1] >= root.began:
            outcome = f"writes {since} may have been lost"
        elif root.incidents:
            outcome = "tenure will determine whether any writes were lost when the grace period ends"
        else:
            outcome = "no acknowledged writes were lost"
        yield Finding("notice", f"the store's last {_CAUSES[root.cause]} was at {utc(root.began)}", outcome)
    yield Finding("notice", f"guarantees of {target.shown}", " ".join(promises.sentences()))

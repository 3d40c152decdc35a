"""``tenure recover --connect``: the recovery of a Raft group whose survivors are running."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tenure.cli.group.access import direct_access
from tenure.cli.output import duration, emit, emit_json, printable, table
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.text import program, shell_word

if TYPE_CHECKING:
    from tenure.cluster.recovery.recover import Recovery, Survivors

SHORTER_WAIT = "--longest-lease S replaces the longest lease time ever used, but not that of a lease that is still held"


def incident_notice() -> str:
    return f"jobs and schedules that could run twice are held until you answer '{program()} incident'"


def execute(args: argparse.Namespace) -> int:
    from tenure.cluster.client.link.connector import parse_endpoints
    from tenure.cluster.recovery.recover import Recovery

    def say(label: str, text: str) -> None:
        if not args.json:
            emit(f"{label:<16}{printable(text)}\n")

    ignored = parse_endpoints(args.ignore) if args.ignore else []
    with direct_access(args) as (io, connector, addresses):
        recovery = Recovery(io.env, connector, args.timeout)
        survivors = io.run(recovery.find_survivors(addresses, ignored))
        if args.empty:
            survivors = survivors.without_logs_of_spares()
        result = _describe(survivors)
        if not args.json:
            head = ("address", "data", "term", "index")
            emit(table(("survivor", *head[1:]), [[row[key] for key in head] for row in result["survivors"]]) + "\n")
        _check_empty(args, survivors)
        say("not responding", ", ".join(result["missing"]) or "none of the known voters")
        say("starts from", result["source"] + (", without data" if args.empty else ""))
        say("may be lost", result["may_be_lost"])
        longest_ms = round(args.longest_lease * 1000)
        if not args.yes:
            result["wait"] = io.run(recovery.wait_s(survivors, longest_ms))
            say(
                "first grant",
                f"{duration(result['wait'])} after the recovery, because earlier holders may run until then",
            )
            say("", SHORTER_WAIT)
        say("incident", incident_notice())
        if args.yes:
            result.update(io.run(_recover(recovery, survivors, longest_ms, say)))
    if args.json:
        emit_json({"done": args.yes, **result})
    elif not args.yes:
        others = "the missing voters" if result["missing"] else "any replicas that are not listed above"
        emit(f"nothing was changed; make sure that {others} are stopped, and run it again with --yes\n")
    return int(bool(result.get("not_added")))


def _describe(survivors: Survivors) -> dict[str, Any]:
    rows = []
    holders = survivors.holders
    logs = survivors.logs
    for address, report in sorted(survivors.reports.items()):
        term, index = logs[address].position if address in logs else (None, None)
        usable = "yes" if report.has_data else "partial" if report.has_partial_log else "set aside"
        data = usable if address in holders else "outdated" if address in logs else "no"
        rows.append({"address": report.address, "data": data, "term": term, "index": index})
    source = survivors.reports[survivors.source].address
    return {
        "survivors": rows,
        "missing": sorted(
            set(survivors.members) - {each.data_of or each.address for each in survivors.reports.values()}
        ),
        "source": source,
        "may_be_lost": f"writes that the lost voters acknowledged but {source} never received"
        if holders
        else "all records, including the runs of all jobs",
    }


def _check_empty(args: argparse.Namespace, survivors: Survivors) -> None:
    if survivors.holders and args.empty:
        raise UsageError(
            f"--empty would discard the data of {survivors.reports[survivors.source].address}",
            "run the command without --empty",
        )
    if (args.empty or survivors.reports[survivors.source].has_partial_log) and not args.longest_lease:
        what = "--empty" if args.empty else "a recovery from a partial log"
        raise UsageError(
            f"{what} needs --longest-lease, because nothing else says how long the old leases last",
            "pass the longest lease time that your applications use, in seconds",
        )
    if not survivors.holders and not args.empty:
        raise UsageError(
            "no survivor has data, so nothing says how long the old leases last",
            f"start a replica that has data, or see '{program()} snapshot restore --help'; to start again without any "
            "records, pass --empty --longest-lease S with the longest lease time that your applications use",
        )


async def _recover(
    recovery: Recovery, survivors: Survivors, longest_ms: int, say: Callable[[str, str], None]
) -> dict[str, Any]:
    leader, status = await recovery.run(survivors, longest_ms, lambda text: say("progress", text))
    wait_s = status.grants_in_ms / 1000
    say("cluster id", f"{status.cluster_id} (new; --cluster-id also accepts the old one)")
    say("first grant", f"in {duration(wait_s)}, because earlier holders may run until then" if wait_s else "now")
    result = {"source": status.node_id, "cluster_id": status.cluster_id, "wait": wait_s}
    if status.voters:
        say("next", f"keep at least {status.voters} replicas running; they join the new group by themselves")
        return result
    members = [status.node_id]
    not_added = []
    for address, report in survivors.reports.items():
        if address != leader and (report.has_data or report.address in survivors.members):
            try:
                await recovery.add_back(leader, address)
            except CoordinationError as error:
                not_added.append(report.address)
                say("not added", f"{report.address}: {error.detail}")
            else:
                members.append(report.address)
                say("progress", f"{report.address} is a member again")
    say("members", ", ".join(sorted(members)))
    for address in sorted({*survivors.members, *not_added} - set(members)):
        command = f"{program()} members add {shell_word(address)} --connect {shell_word(leader)}"
        say("next", f"start {address} or a replacement, and run: {command}")
    return {**result, "members": sorted(members), "not_added": not_added}

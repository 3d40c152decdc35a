"""Recovers a Raft group that has lost its majority, by talking to its running survivors.

All survivors first leave the old group durably, so that it cannot commit anything with their help. The one with the
most recent log then restores its own state as the only member of a new group. The other replicas recognize that group
as the successor of theirs, set their data aside, and join it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

from tenure.cluster.client import replies
from tenure.cluster.client.group_discovery import DiscoveredGroup, explore
from tenure.cluster.client.link.connector import Connector
from tenure.cluster.client.link.direct import LINK_ERRORS, ask_nodes, call_node
from tenure.cluster.group import succession
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.status import LogEnd, NodeStatus, Report
from tenure.core.limits import ELECTION_TIMEOUT_S
from tenure.runtime.errors import AuthenticationError, Indeterminate, Unavailable, UsageError
from tenure.runtime.text import program

STATUS_TIMEOUT_S: Final = 3.0
QUORUM_FADES_AFTER: Final = 5
"""A refusal waits for this many election timeouts, because a lost quorum is still reported for a while.

The leader steps down after two election timeouts, and its followers report a quorum for two more.
"""
POLL_S: Final = 0.1
_NAME: Final = "recover"
_REPEAT_HINT: Final = "run the same command again"


@dataclass(frozen=True, slots=True)
class Survivors:
    """The running replicas of a group without a quorum.

    Attributes:
        reports: each replica's report, by an address at which it responds.
        members: the old group's members, as far as any survivor knows them.
    """

    reports: dict[str, Report]
    members: tuple[str, ...]

    @property
    def logs(self) -> dict[str, LogEnd]:
        return {address: end for address, report in self.reports.items() if (end := report.best_log) is not None}

    @property
    def holders(self) -> dict[str, LogEnd]:
        """The logs, except for those of a group that was replaced by the group of another log."""
        logs = self.logs
        replaced: set[bytes] = set()
        for address, end in logs.items():
            replaced.update(takewhile(end.cluster_id.__ne__, self.reports[address].predecessors))
        return {address: end for address, end in logs.items() if end.cluster_id not in replaced}

    @property
    def source(self) -> str:
        """The address of the replica that the new group starts from."""
        logs = self.holders or dict.fromkeys(self.reports, LogEnd())
        return max(logs, key=lambda address: (logs[address].position, self.reports[address].has_data, address))

    def without_logs_of_spares(self) -> Survivors:
        reports = {
            address: report if report.has_data else report._replace(position=(0, 0), set_aside=None)
            for address, report in self.reports.items()
        }
        return Survivors(reports, self.members)


class Recovery:
    """One run of the command. ``connector`` must have the admin secret."""

    def __init__(self, env: Env, connector: Connector, timeout_s: float) -> None:
        self._env = env
        self._connector = connector
        self._timeout_s = timeout_s

    async def find_survivors(self, addresses: Sequence[str], ignored: Collection[str] = ()) -> Survivors:
        """Find all running replicas, starting from these addresses. Nothing is changed.

        Raises:
            UsageError: the group has a quorum, has never formed, or the replicas have the data of several groups.
            AuthenticationError: a node refuses the secret or certificate, and its address is not ``ignored``.
            Unavailable: no replica could be asked.
        """
        began = self._env.clock()
        while True:
            discovered = await explore(self._env, self._connector, "admin", addresses, STATUS_TIMEOUT_S)
            statuses = discovered.answers
            leader = next((status.leader for status in statuses.values() if status.has_quorum), None)
            if leader is None:
                break
            election_s = max(ELECTION_TIMEOUT_S, *(status.election_min_ms / 1000 for status in statuses.values()))
            if self._env.clock() >= began + QUORUM_FADES_AFTER * election_s:
                raise UsageError(
                    f"the Raft group has a quorum and is led by {leader}, so it needs no recovery",
                    f"see '{program()} status'; nothing was changed",
                )
            await sleep(self._env, POLL_S)
        _check_refusals(discovered, ignored)
        reports = {address: status.report for address, status in statuses.items()}
        distinct = {report.incarnation: (address, report) for address, report in reports.items()}
        # A node without data knows only the members in its settings.
        informed = [status for address, status in statuses.items() if reports[address].has_data] or statuses.values()
        members = {member for status in informed for member in status.voting_members}
        members.update(member for report in reports.values() for member, _ in report.members)
        survivors = Survivors(dict(distinct.values()), tuple(sorted(members)))
        _check(survivors)
        return survivors

    async def wait_s(self, survivors: Survivors, longest_ms: int) -> float:
        """Return how long the new group would grant no leases. Nothing is changed. Raises CoordinationError."""
        _, wait_ms = await self._call(survivors.source, Op.RECOVER, longest_ms, not survivors.holders, b"", True)
        return float(wait_ms / 1000)

    async def run(
        self, survivors: Survivors, longest_ms: int, progress: Callable[[str], object]
    ) -> tuple[str, NodeStatus]:
        """Start a new group from the survivors, and return the address and the status of its leader.

        If no survivor has data, the new group is empty.

        Raises:
            CoordinationError: the recovery did not finish. It is safe to repeat, and nothing has been lost.
        """
        leaving = {address: report for address, report in survivors.reports.items() if report.has_data}
        leaving[survivors.source] = survivors.reports[survivors.source]
        left = dict(survivors.reports)
        for address, report in leaving.items():
            await self._call(address, Op.LEAVE)
            status = await self._await(address, "leave the old group", lambda status: status.report.left)
            left[address] = status.report
            progress(f"{report.address} has left the old group")
        source = Survivors({address: left[address] for address in leaving}, ()).source
        earlier = b"".join(succession.predecessors(left.values()))
        progress(f"starting the new group from {left[source].address}")
        cluster_id, _ = await self._call(source, Op.RECOVER, longest_ms, not survivors.holders, earlier, False)
        return source, await self._await(
            source, "start the new group", lambda status: status.serving and status.cluster_id == cluster_id.hex()
        )

    async def add_back(self, leader: str, address: str) -> None:
        """Add a running replica to the new group, if that is static. Raises CoordinationError."""
        cluster_id = (await self._await(leader, "lead", lambda status: status.serving)).cluster_id

        def is_empty(status: NodeStatus) -> bool:
            report = status.report
            return not report.has_data and report.cluster_id.hex() in ("", cluster_id)

        status = await self._await(address, "set its data aside", is_empty)
        await self._call(leader, Op.MEMBER_ADD, status.node_id, self._env.entropy(16))

    async def _call(self, address: str, *operation: Any) -> list[Any]:
        try:
            reply = await call_node(self._env, self._connector, "admin", _NAME, address, self._timeout_s, *operation)
        except LINK_ERRORS as error:
            raise Indeterminate(f"the replica at {address} did not respond: {error}", _REPEAT_HINT) from None
        if reply[0] == Status.CLOSING:
            raise Unavailable(f"the replica at {address} is restarting its node", _REPEAT_HINT)
        if reply[0] != Status.OK:
            raise replies.refusal(reply, "recover")
        return reply[1:]

    async def _await(self, address: str, what: str, done: Callable[[NodeStatus], bool]) -> NodeStatus:
        until = self._env.clock() + self._timeout_s
        while self._env.clock() < until:
            status = (await ask_nodes(self._env, self._connector, "admin", _NAME, [address], STATUS_TIMEOUT_S))[address]
            if isinstance(status, NodeStatus) and done(status):
                return status
            await sleep(self._env, POLL_S)
        raise Indeterminate(f"the replica at {address} did not {what} within {self._timeout_s:g} s", _REPEAT_HINT)


def _check_refusals(discovered: DiscoveredGroup, ignored: Collection[str]) -> None:
    if refusing := sorted(address for address in discovered.refusals if address not in ignored):
        raise AuthenticationError(
            f"the secret or certificate differs from that of {', '.join(refusing)}, where the Raft group may still be "
            f"running ({discovered.refusals[refusing[0]].detail})",
            "undo any recent change of it; only if another service has those addresses now, pass "
            f"--ignore {','.join(sorted(discovered.refusals))}",
        )


def _check(survivors: Survivors) -> None:
    if not any(report.cluster_id or report.wanted_id or report.has_data for report in survivors.reports.values()):
        raise UsageError(
            "these replicas have never formed a Raft group", f"see '{program()} status' for what they wait for"
        )
    groups = {end.cluster_id: address for address, end in survivors.holders.items() if end.cluster_id}
    if len(groups) > 1:
        raise UsageError(
            f"the replicas at {' and '.join(groups.values())} have the data of different Raft groups",
            "stop the replicas whose data you do not want, and run the command again",
        )

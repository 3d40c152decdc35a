"""Keeps a replica in touch with its group.

One task looks at other replicas: to find or form a group, and later to notice a recovery or a second group. The other
sends offers to the Raft leader, and acts on its replies. A static group with a leader needs neither.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.client.link.direct import LINK_ERRORS, DirectLink, NodeAnswers, ask_nodes
from tenure.cluster.group import forming, succession
from tenure.cluster.group.forming import FormingDecision, Survey
from tenure.cluster.group.messages import GroupView
from tenure.cluster.net.discovery import Discovery
from tenure.cluster.platform.ports import Connection, Env, Hello, Welcome
from tenure.cluster.platform.wakeup import Wakeup, sleep
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.maps import from_map, to_map
from tenure.cluster.replica.absences import report_absences
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.replica import Replica
from tenure.cluster.storage import Storage
from tenure.core.errors import CoordinationError, Unavailable
from tenure.core.runtime import logs

logger = logs.Logger(__name__)

FORM_AFTER_S: Final = 2.0
"""How long the conditions for forming a group must hold."""
ABANDON_AFTER_S: Final = 5.0
"""How long a founder keeps to its attempt after those conditions have ended."""
RESTART_S: Final = 0.2
LOOK_S: Final = 0.5
LOOK_AGAIN_S: Final = 5.0
"""The interval between two looks at other replicas while the leader responds."""
LEADER_LOOK_S: Final = 1.0
"""The same for the leader. It is shorter than ``FORM_AFTER_S``, so that new replicas hear from it before they form."""
SAMPLE: Final = 3
"""How many replicas one look asks, so that its cost does not grow with the group."""
ASK_ALL_UP_TO: Final = 16
"""A replica without a group asks growing samples first if discovery lists more addresses than this."""
REMEMBERED_MAX: Final = 1024
OFFER_S: Final = 0.5
OFFER_SOON_S: Final = 0.05
"""The pause between two offers of a member while the members are changing."""
RESPONSE_TIMEOUT_S: Final = 1.5
REPORT_WAITING_S: Final = 5.0
"""A reason for waiting is logged as a warning once it has lasted this long."""


class _LeaderLost(Exception):
    """The conversation with the leader has failed. Unlike the replica's own errors, this does not stop the replica."""


@contextmanager
def _talking() -> Iterator[None]:
    try:
        yield
    except (*LINK_ERRORS, ValueError) as error:
        raise _LeaderLost(error) from None


class ReplicaConnector(TcpConnector):
    """Connects to a replica's own node in memory, and to the other nodes over sockets."""

    def __init__(self, replica: Replica) -> None:
        super().__init__([], replica.config.secrets, tls=replica.tls)
        self._replica = replica

    async def open(
        self, env: Env, address: str, hello: Hello, server_name: str | None = None
    ) -> tuple[Connection, Welcome]:
        node = self._replica.node
        if node is not None and address == node.address:
            return await node.open_client(hello)
        return await super().open(env, address, hello, server_name)


class Tracker:
    """The two tasks of one replica. They end when the replica closes."""

    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self._replica = replica
        self._env = replica.env
        self._connector = ReplicaConnector(replica)
        self._discovery = (
            None if config.discover is None else Discovery(config.discover, replica.tls, config.listen.host)
        )
        self._offer_due = Wakeup(self._env)
        self._leader = ""
        self._seen: dict[str, None] = {}
        self._callers: set[str] = set()
        self._agreed_since: float | None = None
        self._disagreed_since: float | None = None
        self._waiting_since = 0.0
        self._warned: set[str] = set()
        replica.on_change = self._offer_due.wake
        replica.on_node.append(self._note_callers)

    # Looking at other replicas.

    async def look(self) -> None:
        replica, looked_at = self._replica, float("-inf")
        while True:
            node = await replica.running()
            refused, leaderless = bool(node.net.refusals()), node.raft.leader is None
            # A node that has not joined never starts an election, so it may still name a leader that is long gone.
            turned_away = refused and leaderless if replica.meta.joined else refused or leaderless
            interval_s = LEADER_LOOK_S if node.raft.is_leader else LOOK_AGAIN_S
            due = replica.view is None or self._env.clock() - looked_at >= interval_s
            if due and (replica.is_managed or replica.is_passive or turned_away):
                looked_at = self._env.clock()
                await self._look_once()
                await self._ask_callers()
            await sleep(self._env, LOOK_S)

    async def _look_once(self) -> None:
        replica, config = self._replica, self._replica.config
        listed = list(config.peers)
        if self._discovery is not None:
            await self._discovery.refresh(self._env)
            await replica.running()
            listed = replica.discovered = self._discovery.addresses
            replica.update()
            await replica.running()
            if not (replica.meta.cluster_id or replica.has_data or config.cluster_id):
                await self._look_for_group(listed, self._discovery.problem)
                return
        others = [address for address in listed if address != replica.address]
        leaderless = replica.view is None and replica.meta.voters > 0
        asked = [*others, *replica.survivor.addresses()] if leaderless and replica.has_data else self._sample(others)
        survey = await self._survey(listed, asked)
        self._consider(survey)
        if replica.view is None:
            waiting = await replica.survivor.advance(survey) if leaderless and replica.has_data else None
            self._wait(waiting or self._why_no_leader(survey))

    def _note_callers(self, node: Node) -> None:
        accept = node.net.on_client

        def note(connection: Connection) -> None:
            if connection.hello.role == "replica" and len(self._callers) < REMEMBERED_MAX:
                self._callers.add(connection.hello.node_id)
            accept(connection)

        node.net.on_client = note

    async def _ask_callers(self) -> None:
        """Look for the group and its leader among the replicas that connected here, but are not listed by discovery.

        After a blue-green switch, discovery lists only the new replicas, so only the old ones can find the others.
        """
        replica = self._replica
        callers = sorted(self._callers.difference(replica.discovered))
        self._callers.clear()
        if callers and self._discovery is not None and replica.view is None:
            survey = await self._survey((), callers, until_led=True)
            if not (replica.meta.cluster_id or replica.has_data):
                self._consider(survey)

    def _sample(self, addresses: list[str]) -> list[str]:
        return self._env.random.sample(addresses, min(SAMPLE, len(addresses)))

    async def _survey(self, listed: Collection[str], addresses: Collection[str], until_led: bool = False) -> Survey:
        """Ask these replicas for their reports, and note the leader of this replica's group if one of them knows it."""
        replica = self._replica
        answers: NodeAnswers = await ask_nodes(
            self._env, self._connector, "replica", replica.address, addresses, RESPONSE_TIMEOUT_S,
            lambda status: until_led and status.has_quorum and bool(status.cluster_id),
        )  # fmt: skip
        await replica.running()
        reports, errors, led = {}, {}, set()
        for address, answer in answers.items():
            if isinstance(answer, Exception):
                errors[address] = answer
                continue
            report = reports[address] = answer.report
            if answer.has_quorum:
                led.add(report.cluster_id)
                if not self._leader and replica.meta.cluster_id in (b"", report.cluster_id):
                    self._leader = answer.leader or ""
                    self._offer_due.wake()
        return Survey(listed, reports, errors, led)

    def _consider(self, survey: Survey) -> None:
        """Act on what a replica that cannot form a group has learned about the others."""
        replica, meta = self._replica, self._replica.meta
        own = meta.cluster_id or replica.config.cluster_id
        for report in forming.current_groups(list(survey.reports.values())).values():
            is_own = report.cluster_id == own or (not own and report.voters > 0)
            yields = succession.yields(replica.report(), report, replica.view is not None or own in survey.led)
            if yields or (is_own and not meta.cluster_id and not replica.has_data):
                replica.adopt(report)
                return
            if meta.cluster_id and report.cluster_id not in (own, *meta.predecessors):
                replica.second_group = report.address
                if self._is_first(report.cluster_id.hex()):
                    logger.critical(
                        "group.second_group node=%s cluster_id=%s other=%s at=%s hint=both groups may grant the same "
                        "leases; stop the replicas of one, delete their data, and set cluster_id",
                        replica.address, own.hex(), report.cluster_id.hex(), report.address,
                    )  # fmt: skip
            elif report.address == replica.second_group:
                replica.second_group = ""
        if replica.second_group in survey.errors or replica.second_group not in survey.listed:
            replica.second_group = ""

    def _why_no_leader(self, survey: Survey) -> CoordinationError | None:
        replica, wanted = self._replica, self._replica.config.cluster_id
        if mismatch := replica.mismatch():
            return mismatch
        if self._discovery is not None and self._discovery.problem and not survey.listed:
            return self._discovery_error(self._discovery.problem)
        for address, error in survey.errors.items():
            if isinstance(error, CoordinationError) and not survey.led:
                return forming.unreachable(address, error)
        if wanted and not replica.meta.cluster_id:
            return Unavailable(
                f"no replica of the Raft group {wanted.hex()} was found, and with cluster_id no new group is formed",
                "check the setting; to start a new group on purpose, remove it",
            )
        if replica.is_passive and replica.has_data:
            return Unavailable(
                f"this replica cannot vote with its data, which is from {replica.meta.address or 'a backup'}",
                "if the group has lost its majority, see 'tenure recover --help'",
            )
        return None

    def _discovery_error(self, problem: str) -> CoordinationError:
        return Unavailable(problem, f"check that {self._discovery} gives the addresses of all replicas")

    def _wait(self, why: CoordinationError | None) -> None:
        """Record why the replica is waiting, and log each reason once if it lasts."""
        replica, now = self._replica, self._env.clock()
        if str(why) != str(replica.waiting):
            replica.waiting, self._waiting_since = why, now
            if why is not None:
                logger.info("replica.waiting node=%s reason=%s", replica.address, why)
        elif why is not None and now - self._waiting_since >= REPORT_WAITING_S:
            self._waiting_since = float("inf")
            logger.warning("replica.waiting node=%s reason=%s", replica.address, why)

    def _is_first(self, warning: str) -> bool:
        first = warning not in self._warned
        self._warned.add(warning)
        return first

    # Finding or forming a group.

    async def _look_for_group(self, listed: list[str], lookup_problem: str) -> None:
        replica = self._replica
        survey, count = Survey(listed, {}, {}), SAMPLE
        while not survey.led and len(listed) > max(count, ASK_ALL_UP_TO):
            # When many replicas start together, few of them know the group yet.
            survey = await self._survey(listed, self._env.random.sample(listed, count), until_led=True)
            count *= 2
        if not survey.led:
            survey = await self._survey(listed, [*listed, *self._seen], until_led=True)
            if self._seen.keys() & survey.errors.keys() and not survey.led:
                # A founder restarts its node when it commits to an attempt, which must not make the others start over.
                await sleep(self._env, RESTART_S)
                survey = await self._survey(listed, [*listed, *self._seen], until_led=True)
        if replica.meta.cluster_id or replica.has_data:
            return
        self._seen = dict.fromkeys([*survey.reports, *self._seen][:REMEMBERED_MAX])
        decision = forming.decide(replica.report(), survey)
        if lookup_problem and decision.adopt is None and not decision.formed:
            decision = FormingDecision(waiting=self._discovery_error(lookup_problem))
        self._wait(decision.waiting)
        if decision.adopt is not None:
            replica.adopt(decision.adopt)
        elif decision.formed:
            replica.finish_forming(dict(decision.formed))
        elif replica.founders:
            self._continue_attempt(decision)
        else:
            self._begin_attempt(decision)

    def _begin_attempt(self, decision: FormingDecision) -> None:
        replica, now = self._replica, self._env.clock()
        replica.sees = decision.sees
        if not decision.founders:
            self._agreed_since = None
            return
        self._agreed_since = now if self._agreed_since is None else self._agreed_since
        if replica.address in decision.founders and now - self._agreed_since >= FORM_AFTER_S:
            logger.info("replica.forming node=%s founders=%s", replica.address, ",".join(decision.founders))
            self._agreed_since = self._disagreed_since = None
            replica.try_to_form(decision.founders)

    def _continue_attempt(self, decision: FormingDecision) -> None:
        replica, now = self._replica, self._env.clock()
        if decision.founders == replica.founders and decision.sees == replica.sees:
            self._disagreed_since = None
        elif self._disagreed_since is None:
            self._disagreed_since = now
        elif now - self._disagreed_since >= ABANDON_AFTER_S:
            logger.info("replica.forming_abandoned node=%s", replica.address)
            replica.try_to_form(())

    # Reporting to the leader.

    async def report(self) -> None:
        replica, pause_s = self._replica, OFFER_SOON_S
        while True:
            await replica.running()
            if not self._needs_leader() or not (replica.is_managed or self._leader or replica.known_members()):
                self._leader = ""
                await self._offer_due.sleep(LOOK_AGAIN_S)
                continue
            leader = self._raft_leader() or self._leader or await self._search()
            self._leader, began = "", self._env.clock()
            if leader:
                await self._report_to(leader)
            pause_s = OFFER_SOON_S if self._env.clock() - began > OFFER_S else min(1.5 * pause_s, OFFER_S)
            # This pause cannot be cut short, so that nodes which redirect to each other cause no busy loop.
            await sleep(self._env, pause_s)

    def _needs_leader(self) -> bool:
        replica, meta = self._replica, self._replica.meta
        if replica.is_managed:
            return replica.is_placed and bool(meta.cluster_id or meta.joined) and replica.mismatch() is None
        return not meta.joined

    def _raft_leader(self) -> str:
        """Return the leader if this replica's own node is in contact with it."""
        status = None if self._replica.node is None else self._replica.node.raft.status()
        return status.leader or "" if status is not None and status.has_quorum else ""

    async def _search(self) -> str:
        replica = self._replica
        members = [address for address in replica.known_members() if address != replica.address]
        await self._survey((), members, until_led=True)
        return self._raft_leader() or self._leader

    async def _report_to(self, leader: str) -> None:
        """Keep sending offers to a node for as long as it responds as the leader."""
        replica, link = self._replica, None
        try:
            hello = Hello("replica", replica.address, self._env.entropy(16))
            with _talking():
                link = await DirectLink.open(self._env, self._connector, leader, hello)
            link.on_news = self._offer_due.wake
            while (node := await replica.running()).address == hello.node_id and self._needs_leader():
                if self._raft_leader() not in ("", leader):
                    return
                offer = replica.offer()
                with _talking():
                    reply = await link.call(RESPONSE_TIMEOUT_S, Op.OFFER, pack(to_map(offer)))
                    if reply[0] != Status.OK:
                        self._leader = reply[1] if reply[0] == Status.NOT_LEADER else ""
                        return
                    view = from_map(GroupView, reply[1])
                if replica.node is node:
                    # Until the leader knows that this replica is closing, it cannot say whether to wait.
                    self._accept(view if offer.closing_s >= 0 else view._replace(handing_over=True))
                involved = view.changing and (offer.data_of or offer.closing_s >= 0)
                await self._offer_due.sleep(OFFER_SOON_S if involved or not replica.processes.state.ready else OFFER_S)
        except _LeaderLost as error:
            logger.debug("replica.leader_lost node=%s leader=%s reason=%s", replica.address, leader, error)
        finally:
            if link is not None:
                link.close()
            replica.set_view(None)

    def _accept(self, view: GroupView) -> None:
        replica, config, voters = self._replica, self._replica.config, view.status.voters
        replica.set_view(view)
        self._wait(None)
        self._report_difference(view, 0 if config.discover is None else config.voters)
        known: dict[str, Any] = {"cluster_id": bytes.fromhex(view.status.cluster_id), "voters": voters}
        # A deposed leader may not know that this replica is being added.
        if view.removed and view.status.term >= replica.meta.term:
            replica.become_spare(**known)
        elif voters and not replica.meta.voters and not replica.has_data:
            replica.update(**known)

    def _report_difference(self, view: GroupView, wanted: int) -> None:
        address, voters = self._replica.address, view.status.voters
        if wanted != voters and self._is_first(f"voters {voters}"):
            kinds = [f"managed with {count} voters" if count else "static" for count in (voters, wanted)]
            logger.warning(
                "replica.settings_differ node=%s group=%r configured=%r the replica follows the group", address, *kinds
            )
        if not voters and address not in view.members and self._is_first("client"):
            logger.info("replica.client node=%s this address is not a member, so it works as a client", address)


async def start_replica(replica: Replica, storage: Storage) -> None:
    """Start a replica and its tracker. Raises the errors of ``Replica.start``."""
    tracker = Tracker(replica)
    await replica.start(storage)
    replica.spawn(tracker.look(), "tenure-look")
    replica.spawn(tracker.report(), "tenure-report")
    replica.spawn(report_absences(replica), "tenure-absences")

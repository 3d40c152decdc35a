"""Carries out the policy on the Raft leader, and answers the replicas' offers.

Everything here is soft state. A new leader knows only some spares, and learns the rest from the next round of offers.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

from tenure.cluster.client.rows import SILENT_ELECTION_TIMEOUTS
from tenure.cluster.config import NodeConfig
from tenure.cluster.group import policy
from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.group.policy import PolicyInput, Spare, Voter, VoterChange
from tenure.cluster.platform.ports import ChangeOutcome, Connection, Env
from tenure.cluster.protocol.codec import unpack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import VOTER_COUNTS
from tenure.cluster.protocol.maps import from_map, to_map
from tenure.cluster.protocol.status import MemberStatus, NodeStatus
from tenure.cluster.replica.contact import LeaderContact
from tenure.cluster.replica.drain import RemainingWork
from tenure.cluster.replica.finder import ReplicaFinder
from tenure.cluster.replica.node import Node
from tenure.cluster.server import replies
from tenure.cluster.server.context import TICK, Handlers, Responder
from tenure.cluster.server.handlers import change_group
from tenure.runtime import logs
from tenure.runtime.env import Timer
from tenure.runtime.text import program

logger = logs.Logger(__name__)

REVIEW_S: Final = 0.25
"""The longest interval between two reviews of the group."""
REVIEW_SOON_S: Final = 0.02
OFFER_EXPIRY_S: Final = 3.0
PAUSE_S: Final = 1.0
"""If a review is this late, the leader was paused, and must hear from the replicas again as a new leader does."""
RETRY_S: Final = 0.5
"""The pause after a step has failed."""
PASS_OVER_S: Final = 30.0
"""A spare that failed to catch up is only chosen again after this long, unless there is no other."""
SPARES_NAMED_MAX: Final = 8

CallBack = Callable[[str, Callable[[str], None]], None]
"""Calls the replica at an address, and later reports why that failed, or an empty string."""


@dataclass(slots=True)
class _Offered:
    """A replica's latest offer. ``respond`` is set until the next review has answered it."""

    offer: Offer
    connection: Connection
    received_at: float
    respond: Responder | None

    def is_recent(self, now: float) -> bool:
        return now - self.received_at < policy.PAUSE_MAX_S

    def is_current(self, now: float) -> bool:
        return self.connection.reason is None and now - self.received_at < OFFER_EXPIRY_S


@dataclass(slots=True)
class _Progress:
    """When a voter was last seen to keep up, and the index that it must reach to be seen so again."""

    kept_up_at: float
    next_index: int = 0


class _GroupPhase(enum.Enum):
    RUNNING = "a replica stays, or no voter is waiting for the others"
    WINDING_DOWN = "all replicas are closing, and the voters keep running until the work has finished"
    ENDED = "the voters may stop, so nothing changes any more and no new replica is accepted"


class Manager:
    """Manages the group during one of this node's terms as the leader."""

    def __init__(
        self,
        env: Env,
        node: Node,
        config: NodeConfig,
        last_view: GroupView | None,
        finder: ReplicaFinder,
        call_back: CallBack,
    ) -> None:
        self._env = env
        self._finder = finder
        self._call_back = call_back
        self._server = node.server
        self._raft = node.raft
        self._replace_after_s = config.replace_after_s
        self._silence_s = SILENT_ELECTION_TIMEOUTS * config.election_timeout_s
        self.term = node.raft.term
        self._began = env.clock()
        self._offers: dict[str, _Offered] = {}
        self._awaited = set(() if last_view is None else last_view.spares)
        self._progress: dict[str, _Progress] = {}
        self._failed_at: dict[str, float] = {}
        self._step: VoterChange | None = None
        self._last_step_failed = False
        self._retry_at = -inf
        self._asked_at = -inf
        self._phase = _GroupPhase.RUNNING
        self._remaining_work = RemainingWork(self._began)
        self._dismissed: set[str] = set()
        self._timer: Timer | None = None
        self._review_at = inf

    # Requests.

    def offer(self, connection: Connection, operation: list[Any], respond: Responder) -> None:
        if connection.hello.role != "replica":
            respond(replies.bad_request("offering to vote requires the peer secret"))
            return
        try:
            offer = from_map(Offer, unpack(operation[1]))
        except ValueError as error:
            respond(replies.bad_request(str(error)))
            return
        if offer.cluster_id not in (b"", self._server.table.cluster_id):
            respond(replies.refused("this is the leader of another Raft group", "", again=True))
            return
        address = connection.hello.node_id
        before = self._offers.get(address)
        was_accepted = before is not None and before.offer.started_at == offer.started_at
        if offer.starting and not was_accepted and self._raft.member_lists[0].voters:
            # A replica that cannot be called can never vote, so a rollout must not count on it.
            self._call_back(address, partial(self._called_back, connection, offer, respond))
        else:
            self._accept(connection, offer, respond)

    def _called_back(self, connection: Connection, offer: Offer, respond: Responder, failure: str) -> None:
        if failure:
            text = f"it cannot connect to {connection.hello.node_id} ({failure})"
            hint = "check listen= and advertise=, and let the replicas connect to each other on that port"
            respond(replies.refused(text, hint, again=True))
        elif connection.reason is None:
            self._accept(connection, offer, respond)

    def _accept(self, connection: Connection, offer: Offer, respond: Responder) -> None:
        if not offer.cluster_id and self._phase is _GroupPhase.ENDED:
            respond(replies.refused("all replicas of this Raft group are stopping", "", again=True))
            return
        if not offer.cluster_id and self._raft.member_lists[0].voters:
            respond = partial(self._respond_after_commit, respond)
        address = connection.hello.node_id
        self._awaited.discard(address)
        before = self._offers.get(address)
        if offer.done and not (before is not None and before.offer.done):
            self._asked_at = self._env.clock()
        self._offers[address] = _Offered(offer, connection, self._env.clock(), respond)
        is_news = before is None or before.offer._replace(running_s=offer.running_s) != offer
        self._review_within(REVIEW_SOON_S if is_news else REVIEW_S)

    def _respond_after_commit(self, respond: Responder, reply: bytes) -> None:
        """Prove that this leader still has its majority, because a new replica stays with a group that accepts it."""
        batcher = self._server.batcher
        if batcher.serving:
            batcher.submit(TICK, lambda outcome: respond(reply if outcome == replies.OK else outcome))
        else:
            respond(self._server.not_leader())

    def list_replicas(self, connection: Connection, operation: list[Any], respond: Responder) -> None:
        status = self._server.status()
        now = self._env.clock()
        rows = {row.node_id: row for row in status.members}
        for address, offered in self._offers.items():
            if address not in rows and offered.is_current(now) and status.voters:
                level = offered.connection.hello.level
                rows[address] = MemberStatus(address, "spare", 0, 0, connected=True, voter=False, level=level)
            if address in rows and status.voters:
                rows[address] = rows[address]._replace(zone=offered.offer.zone, host=offered.offer.host)
        members = tuple(rows[address] for address in sorted(rows))
        others = tuple(at for at, offered in self._offers.items() if at not in rows and offered.is_current(now))
        status = self._server.add_details(status)._replace(members=members, non_members=others)
        respond(replies.encode(Status.OK, to_map(status)))

    def resize(self, connection: Connection, operation: list[Any], respond: Responder) -> None:
        voters = operation[1]
        if connection.hello.role != "admin":
            respond(replies.admin_required("changing the Raft group"))
        elif voters not in VOTER_COUNTS:
            respond(replies.refused(f"a Raft group cannot have {voters} voters", "choose 3, 5 or 7", again=False))
        elif self._raft.resize(voters):
            logger.info("group.resized voters=%d by=%s", voters, connection.hello.node_id)
            # The new number is committed once any later entry is.
            self._server.batcher.submit(TICK, respond)
            self._review_within(REVIEW_SOON_S)
        else:
            respond(replies.UNSURE)

    def change_members(self, connection: Connection, operation: list[Any], respond: Responder) -> None:
        hello = connection.hello
        if not self._raft.status().voters or hello.role != "admin":
            if reply := change_group(self._raft, hello.role, hello.node_id, operation, respond):
                respond(reply)
            return
        if operation[0] == Op.MEMBER_ADD:
            hint = f"start the replica with the same discover=; for more voters, run '{program()} members resize N'"
        else:
            hint = "stop the replica, and its vote moves; a voter that is already down is removed after replace_after"
        respond(replies.refused("a managed Raft group chooses its own voters", hint, again=False))

    # Reviewing the group.

    def _review_within(self, delay_s: float) -> None:
        at = self._env.clock() + delay_s
        if at < self._review_at:
            if self._timer is not None:
                self._timer.cancel()
            self._review_at = at
            self._timer = self._env.call_later(delay_s, self._review)

    def _review(self) -> None:
        now = self._env.clock()
        if now - self._review_at >= PAUSE_S:
            self._began = now
        self._review_at = inf
        self._timer = None
        if not self._server.batcher.serving or self._raft.term != self.term:
            self._step_down()
            return
        status = self._server.status()
        members = status.voting_members
        # A member's last offer is kept, because it tells whether that member closed.
        self._offers = {
            address: offered
            for address, offered in self._offers.items()
            if offered.respond is not None or offered.is_recent(now) or address in members
        }
        current = {address: each.offer for address, each in self._offers.items() if each.is_current(now)}
        available = self._available(status, current)
        staying = self._staying(now)
        group = PolicyInput(
            voters=policy.with_one_staying(self._voters(status, members, current, now), self._raft.node_id),
            spares=self._without_failed(self._spares(available), now),
            leader=self._raft.node_id,
            leading_s=now - self._began,
            target=status.voters,
            replace_after_s=self._replace_after_s,
            others_stay=bool(staying),
            discovered=self._finder.discovered,
        )
        if group.target:
            self._wind_down(group, current)
            if self._phase is not _GroupPhase.ENDED:
                self._act(group, status, current)
            self._review_within(REVIEW_S)
        self._answer(group, status, self._is_changing(group, available, current), staying.difference(members))

    def _staying(self, now: float) -> set[str]:
        """Return the replicas that have recently told this leader or the previous one that they are not closing."""
        if now - self._began >= policy.PAUSE_MAX_S:
            self._awaited.clear()
        return self._awaited | {at for at, each in self._offers.items() if each.is_recent(now) and each.offer.stays}

    def _step_down(self) -> None:
        for offered in self._offers.values():
            if offered.respond is not None:
                offered.respond(self._server.not_leader())
        self._offers = {}

    def _available(self, status: NodeStatus, current: dict[str, Offer]) -> dict[str, Offer]:
        """Return the offers of the replicas that can become voters, if need be after setting their data aside."""
        return {
            address: offer
            for address, offer in current.items()
            if offer.closing_s is None and (offer.passive or not self._raft.involves(address))
            if self._offers[address].connection.hello.level >= status.format_level
        }

    def _spares(self, available: dict[str, Offer]) -> list[Spare]:
        return [
            Spare(address, offer.zone, offer.started_at, offer.running_s)
            for address, offer in available.items()
            if offer.cluster_id and not offer.data_of and not offer.passive
        ]

    def _without_failed(self, spares: list[Spare], now: float) -> list[Spare]:
        self._failed_at = {address: at for address, at in self._failed_at.items() if now - at < PASS_OVER_S}
        untried = [spare for spare in spares if spare.address not in self._failed_at]
        return untried or sorted(spares, key=lambda spare: self._failed_at[spare.address])[:1]

    def _voters(self, status: NodeStatus, members: list[str], current: dict[str, Offer], now: float) -> list[Voter]:
        silent = self._silent_members(status, members, now)
        stranded = {offer.data_of for offer in current.values() if offer.passive and offer.closing_s is None}
        voters = []
        for address in members:
            offered = self._offers.get(address)
            offer = Offer() if offered is None else offered.offer
            age_s = 0.0 if offered is None else now - offered.received_at
            # A voter whose machine has just failed still looks responsive, so only a later response counts.
            has_responded = address == self._raft.node_id or now - self._raft.silent_s(address) >= self._asked_at
            is_connected = all(other in silent or other not in members for other in offer.unreached)
            voter = Voter(
                address,
                offer.zone,
                offer.started_at,
                silent_s=silent.get(address),
                closing_s=None if offer.closing_s is None else offer.closing_s + age_s,
                done=offer.done,
                restarts=offer.restarts,
                reported=address in current and has_responded,
                can_lead=address in current and is_connected,
                stranded=address in stranded,
            )
            voters.append(voter)
        return voters

    def _silent_members(self, status: NodeStatus, members: list[str], now: float) -> dict[str, float]:
        """Return the seconds since each member that does not keep up last did.

        Responding is not enough, because a node with a full or hanging disk does that too.
        """
        silent, before, self._progress = {}, self._progress, {}
        for row in status.members:
            address = row.node_id
            if address in members and address != self._raft.node_id:
                heard_at = now - self._raft.silent_s(address)
                progress = self._progress[address] = before.get(address) or _Progress(heard_at)
                if row.voter and (row.match_index or 0) >= progress.next_index:
                    progress.kept_up_at = heard_at
                    progress.next_index = status.commit_index
                if not (row.voter and row.connected) or now - progress.kept_up_at > self._silence_s:
                    silent[address] = now - progress.kept_up_at
        return silent

    def _wind_down(self, group: PolicyInput, current: dict[str, Offer]) -> None:
        """If all replicas are closing, let their work finish, and then end the group."""
        now = self._env.clock()
        match self._phase:
            case _GroupPhase.ENDED:
                if sum(voter.reported for voter in group.staying) > len(group.voters) // 2:
                    self._phase = _GroupPhase.RUNNING
            case _ if self._step is not None or not policy.is_winding_down(group):
                self._phase = _GroupPhase.RUNNING
            case _GroupPhase.RUNNING:
                self._phase = _GroupPhase.WINDING_DOWN
                self._remaining_work = RemainingWork(now)
            case _GroupPhase.WINDING_DOWN:
                self._server.notify_draining()
                all_done = all(offer.done for offer in current.values())
                if self._remaining_work.reason_to_stop(self._server.table, now, all_done=all_done):
                    self._phase = _GroupPhase.ENDED
                    self._dismissed.clear()

    def _act(self, group: PolicyInput, status: NodeStatus, current: dict[str, Offer]) -> None:
        if self._step is not None:
            self._cancel_if_in_the_way(self._step, group, status, current.get(self._step.address))
            return
        step = policy.next_step(group)
        if step is None or self._env.clock() < self._retry_at:
            return
        self._step = step
        logger.info("group.step action=%s replica=%s reason=%s", step.action, step.address, step.reason)
        settled = partial(self._step_ended, step)
        if step.action == "transfer":
            self._raft.transfer_leadership(step.address, settled)
        else:
            self._raft.change_members(step.action == "add", step.address, self._env.entropy(16), settled, step.replaces)

    def _cancel_if_in_the_way(
        self, step: VoterChange, group: PolicyInput, status: NodeStatus, offer: Offer | None
    ) -> None:
        """Stop waiting for a spare to catch up, because that blocks all other changes."""
        if step.action != "add":
            return
        connected = any(row.node_id == step.address and row.connected for row in status.members)
        if not connected if offer is None else offer.closing_s is not None:
            self._raft.cancel_change(f"{step.address} no longer offers to vote")
        elif policy.cannot_wait(group):
            self._raft.cancel_change("a closing voter cannot wait any longer")

    def _step_ended(self, step: VoterChange, outcome: ChangeOutcome) -> None:
        self._step = None
        now = self._env.clock()
        if outcome.kind != "refused":
            self._last_step_failed = False
        else:
            # A single failure is ordinary, as when a replica returns just after its removal.
            level = logging.WARNING if self._last_step_failed else logging.INFO
            self._last_step_failed = True
            logger.log(
                level, "group.step_failed action=%s replica=%s reason=%s", step.action, step.address, outcome.text
            )
            self._retry_at = now + RETRY_S
            if step.action == "add":
                self._failed_at[step.address] = now
        self._review_within(REVIEW_SOON_S)

    def _is_changing(self, group: PolicyInput, available: dict[str, Offer], current: dict[str, Offer]) -> bool:
        """Return whether the group does not yet have all the voters that its replicas allow."""
        # A voter that has not reported to a new leader yet may be closing.
        healthy = sum(voter.address in current or group.is_settled for voter in group.staying)
        in_progress = self._step is not None or self._phase is _GroupPhase.ENDED or 0 < group.target < len(group.voters)
        return in_progress or (bool(available) and healthy < group.target)

    def _answer(self, group: PolicyInput, status: NodeStatus, changing: bool, spares: set[str]) -> None:
        named = tuple(sorted(spares)[:SPARES_NAMED_MAX])
        shared = GroupView(status.group, changing=changing, second_group=status.second_group, spares=named)
        for address, offered in self._offers.items():
            if (respond := offered.respond) is not None:
                offered.respond = None
                may_stop = self._may_stop(address, offered.offer, group)
                if may_stop and self._phase is _GroupPhase.ENDED:
                    self._dismissed.add(address)
                view = shared._replace(removed=self._is_removed(address, offered.offer, group), may_stop=may_stop)
                respond(replies.encode(Status.OK, to_map(view)))

    def _may_stop(self, address: str, offer: Offer, group: PolicyInput) -> bool:
        if offer.closing_s is None or not group.target:
            return False
        if offer.passive or not self._raft.involves(address):
            return True
        if self._phase is _GroupPhase.ENDED:
            # The leader stops last, or the others would wait for a permission that nobody can give.
            waiting = {voter.address for voter in group.followers if voter.responds and not voter.is_staying}
            return address != group.leader or waiting <= self._dismissed
        return offer.done and address != group.leader and self._step is None and policy.followers_may_stop(group)

    def _is_removed(self, address: str, offer: Offer, group: PolicyInput) -> bool:
        """Return whether the group no longer counts on the data that the replica at ``address`` holds."""
        if not offer.data_of or not group.target:
            return False
        if not self._raft.involves(offer.data_of):
            return True
        # Another replica may have taken over that address, and caught up.
        return offer.data_of != address and any(
            voter.address == offer.data_of and voter.responds for voter in group.voters
        )


def handlers(
    env: Env, node: Node, config: NodeConfig, contact: LeaderContact, finder: ReplicaFinder, call_back: CallBack
) -> Handlers:
    """Return the handlers with which a node manages its group whenever it is the leader."""
    manager: Manager | None = None

    def handle(method: Callable[..., None], connection: Connection, operation: list[Any], respond: Responder) -> None:
        nonlocal manager
        if manager is None or manager.term != node.raft.term:
            manager = Manager(env, node, config, contact.last_view, finder, call_back)
        method(manager, connection, operation, respond)

    return {
        Op.OFFER: partial(handle, Manager.offer),
        Op.REPLICAS: partial(handle, Manager.list_replicas),
        Op.RESIZE: partial(handle, Manager.resize),
        Op.MEMBER_ADD: partial(handle, Manager.change_members),
        Op.MEMBER_REMOVE: partial(handle, Manager.change_members),
    }

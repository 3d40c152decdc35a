"""Keeps sending a replica's offers to the Raft leader. A static group with a leader does not need this."""

from __future__ import annotations

from math import inf
from typing import Final, Protocol

from tenure.cluster.client.link.connector import DIAL_TIMEOUT_S, Connector
from tenure.cluster.client.link.direct import LINK_ERRORS, DirectLink
from tenure.cluster.group.messages import GroupView, Offer
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.platform.wakeup import Wakeup, sleep
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.maps import from_map, to_map
from tenure.cluster.replica.finder import RESPONSE_TIMEOUT_S
from tenure.cluster.replica.node import Node
from tenure.runtime import logs
from tenure.runtime.errors import Unavailable

logger = logs.Logger(__name__)

OFFER_S: Final = 0.5
OFFER_SOON_S: Final = 0.05
"""The pause between two offers of a closing replica, or of a member while the members are changing."""
APPLY_TIMEOUT_S: Final = DIAL_TIMEOUT_S + RESPONSE_TIMEOUT_S
"""The leader calls a starting replica back before it replies, and that call may have to time out first."""
REPLY_S: Final = 1.0
"""How long a leader may take to reply to an offer, in addition to any pause that it survives as the leader."""
IDLE_S: Final = 5.0
VIEW_EXPIRY_S: Final = 2.5
"""How long the leader's last reply counts as current."""


class Offerer(Protocol):
    """What the contact needs from its replica."""

    @property
    def node(self) -> Node | None: ...
    async def running(self) -> Node: ...
    def needs_leader(self) -> bool: ...
    async def find_leader(self) -> str: ...
    def offer(self) -> Offer: ...
    def follow(self, node: Node, view: GroupView) -> None: ...


class LeaderContact:
    """One replica's conversation with whichever node leads its group.

    Attributes:
        last_view: the leader's latest reply, however old.
        refusal: why the leader refused the latest offer, if it did.
    """

    def __init__(self, env: Env, connector: Connector, owner: Offerer, election_timeout_s: float) -> None:
        self._env = env
        self._connector = connector
        self._owner = owner
        # Giving up on a leader before another can have been elected would only cost both sides a new handshake.
        self._reply_timeout_s = REPLY_S + 2 * election_timeout_s
        self._offer_due = Wakeup(env)
        self._suggested = ""
        self._replied_at = -inf
        self._current_until = -inf
        self.last_view: GroupView | None = None
        self.refusal: Unavailable | None = None

    @property
    def view(self) -> GroupView | None:
        """The leader's latest reply, unless it is out of date."""
        return self.last_view if self._env.clock() < self._current_until else None

    @property
    def is_recent(self) -> bool:
        """Whether the leader has replied so recently that its silence may be that of an ordinary election."""
        return self.last_view is not None and self._env.clock() - self._replied_at < 2 * OFFER_S + self._reply_timeout_s

    def offer_soon(self) -> None:
        self._offer_due.wake()

    def suggest(self, leader: str) -> None:
        """Try this address next, unless the replica's own node knows the leader."""
        if leader and self.view is None:
            self._suggested = leader
            self.offer_soon()

    def switch_group(self, leader: str) -> None:
        self.last_view = None
        self.suggest(leader)

    async def apply(self, leader: str, cluster_id: bytes) -> Unavailable | None:
        """Return why the leader does not accept this new replica, or None. It then keeps the group running for it."""
        text = f"the Raft leader at {leader} has not accepted this replica"
        unexplained = Unavailable(text, "unless its group is stopping, check that this address can be reached")
        link = await self._open(leader, await self._owner.running())
        if link is None:
            return unexplained
        try:
            status, *fields = await link.call(APPLY_TIMEOUT_S, Op.OFFER, pack(to_map(self._owner.offer())))
            if status == Status.REFUSED:
                return Unavailable(f"{text}: {fields[0]}", fields[1])
            if status == Status.OK and from_map(GroupView, fields[0]).status.cluster_id == cluster_id.hex():
                return None
        except (*LINK_ERRORS, ValueError) as error:
            logger.debug("replica.leader_lost reason=%s", error)
        finally:
            link.close()
        return unexplained

    async def run(self) -> None:
        pause_s = OFFER_SOON_S
        while True:
            node = await self._owner.running()
            if not self._owner.needs_leader():
                await self._offer_due.sleep(IDLE_S)
                continue
            leader = node.leader() or self._suggested or await self._owner.find_leader()
            began = self._env.clock()
            if leader:
                self._suggested = ""
                await self._report_to(leader)
            pause_s = OFFER_SOON_S if self._env.clock() - began > OFFER_S else min(1.5 * pause_s, OFFER_S)
            # This pause cannot be cut short, so that nodes which redirect to each other cause no busy loop.
            await sleep(self._env, pause_s)

    async def _report_to(self, leader: str) -> None:
        """Keep sending offers to a node for as long as it responds as the leader."""
        owner = self._owner
        first = await owner.running()
        link = await self._open(leader, first)
        if link is None:
            return
        link.on_news = self.offer_soon
        try:
            while (node := await owner.running()).address == first.address and owner.needs_leader():
                offer = owner.offer()
                view = await self._send(link, offer) if node.leader() in ("", leader) else None
                if view is None:
                    return
                if owner.node is node:
                    self.last_view = view
                    self._replied_at = self._env.clock()
                    self._current_until = self._replied_at + VIEW_EXPIRY_S
                    owner.follow(node, view)
                is_involved = offer.done or (view.changing and offer.data_of)
                await self._offer_due.sleep(OFFER_SOON_S if is_involved else OFFER_S)
        finally:
            link.close()
            self._current_until = -inf
            if owner.node is not None:
                owner.node.server.redirect_to("")

    async def _open(self, leader: str, node: Node) -> DirectLink | None:
        hello = Hello("replica", node.address, self._env.entropy(16))
        try:
            return await DirectLink.open(self._env, self._connector, leader, hello)
        except LINK_ERRORS as error:
            logger.debug("replica.leader_lost reason=%s", error)
            return None

    async def _send(self, link: DirectLink, offer: Offer) -> GroupView | None:
        """Return the leader's reply, or None if there is none."""
        timeout_s = max(self._reply_timeout_s, APPLY_TIMEOUT_S if offer.starting else 0.0)
        try:
            status, *fields = await link.call(timeout_s, Op.OFFER, pack(to_map(offer)))
            self.refusal = None
            if status == Status.REFUSED:
                self.refusal = Unavailable(f"the Raft leader has not accepted this replica: {fields[0]}", fields[1])
            if status == Status.OK:
                return from_map(GroupView, fields[0])
            self._suggested = fields[0] if status == Status.NOT_LEADER else ""
        except (*LINK_ERRORS, ValueError) as error:
            logger.debug("replica.leader_lost reason=%s", error)
        return None

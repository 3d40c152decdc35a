"""Adding and removing members: one at a time, by the raft leader, through the log.

A node that is added is first *joining*: it is sent the log, does not count, and must reach the same entry as a node that lost its data
(``membership``). Only then the list with it is appended. A node that was removed is *leaving*: it is sent the log until it has heard of it.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from math import inf
from typing import Final

from tenure.cluster._peer import MemberChangesFields
from tenure.cluster.platform.ports import ChangeOutcome, Hello
from tenure.cluster.protocol.limits import MEMBERS_MAX
from tenure.cluster.raft.formats import encode_member_list
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.leader_transfer import DONE, UNSURE, LeaderTransfer, Settled, refused
from tenure.cluster.raft.members import JOINING, LEAVING, Members
from tenure.cluster.raft.membership import Membership
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime

logger = logging.getLogger(__name__)

CONNECT_S: Final = 10.0
"""A node that is added must be connected within this time, also after it lost its connection."""
CATCH_UP_S: Final = 600.0
CAUGHT_UP_ENTRIES: Final = 64
LEAVING_S: Final = 10.0
"""The leader goes on sending its log to a removed node for this long, so that the node learns of its removal."""


@dataclass(slots=True)
class Change:
    """A change under way.

    Attributes:
        index: its entry, or 0 until it is appended.
        hello: the newcomer's handshake that was last compared with the log.
        noted_at, noted_end: where the log ended at that time, which is at most one election timeout ago.
    """

    add: bool
    node_id: str
    request: bytes
    settled: Settled
    index: int = 0
    hello: Hello | None = None
    noted_at: float = -inf
    noted_end: int = 0


class MemberChanges(MemberChangesFields):
    """The caller is answered once: done, refused, or unsure when this node stopped leading.

    Attributes:
        current: the change under way.
    """

    def __init__(
        self,
        runtime: Runtime,
        engine: PysyncobjEngine,
        log: RaftLog,
        members: Members,
        membership: Membership,
        leader: Replication,
        transfer: LeaderTransfer,
    ) -> None:
        self._runtime = runtime
        self._me = runtime.node_id
        self._engine = engine
        self._log = log
        self._members = members
        self._membership = membership
        self._leader = leader
        self._transfer = transfer
        self.current: Change | None = None

    # Requests.

    def request(self, add: bool, node_id: str, request: bytes, settled: Settled) -> None:
        """See ``ports.ReplicatedLog.change_members``."""
        if not self._leader.leads:
            settled(UNSURE)
            return
        current = self.current
        if current is not None and current.request == request:
            # A retry: the first caller's connection is gone.
            current.settled(UNSURE)
            current.settled = settled
            return
        if current is not None:
            text = f"another change is in progress: {current.node_id} is being {'added' if current.add else 'removed'}"
            settled(refused(text, "members change one at a time: try again when it is done", again=True))
            return
        again = next((each for each in self._members.lists if each.change == request), None)
        if again is not None and again.index <= self._log.commit_index:
            settled(DONE)
            return
        change = Change(add, node_id, request, settled, 0 if again is None else again.index)
        objection = None if change.index else self._objection(change)
        if objection is not None:
            settled(objection)
            return
        self._begin(change)

    def _begin(self, change: Change) -> None:
        self.current = change
        members = self._members
        logger.info("raft.change node=%s %s=%s", self._me, "add" if change.add else "remove", change.node_id)
        self._runtime.later(CONNECT_S, self._overdue, change, True)
        if change.add and not change.index:
            known = members.peers.get(change.node_id)
            members.set_other(change.node_id, JOINING)
            if known is not None and known.connected:
                # It leaves, or is a guest. Its handshake may be from before it was a member: have it connect again.
                members.unlink(known)
            self._runtime.later(CATCH_UP_S, self._overdue, change, False)
        elif change.node_id == self._me and not self._transfer.start(None, self._not_transferred):
            text = f"{change.node_id} is the raft leader, and no other member can take over now"
            self._end(refused(text, "try again when another member is up to date", again=True))
            return
        self.go_on()

    def _not_transferred(self, outcome: ChangeOutcome) -> None:
        """This leader is to be removed, and must hand leadership over first. If it did, the next leader removes it."""
        if outcome is not DONE:
            self._end(outcome)

    def _objection(self, change: Change) -> ChangeOutcome | None:
        name, names = change.node_id, self._members.names
        if change.add:
            if name in names:
                return refused(f"{name} is already a member", f"the members are {', '.join(names)}")
            if self._members.others.get(name) == LEAVING:
                hint = "start it with an empty data directory, and try again"
                return refused(f"{name} was removed a moment ago and may not know it yet", hint, again=True)
            if len(names) >= MEMBERS_MAX:
                return refused(
                    f"there are already {len(names)} members, the most that a raft group can have", "remove one first"
                )
            return None
        if name not in names:
            return refused(f"{name} is not a member", f"the members are {', '.join(names)}")
        if len(names) == 1:
            return refused(f"{name} is the last member", "a raft group cannot be empty: stop the node instead")
        if name != self._me:
            return self._lacks_majority([each for each in names if each != name])
        return None

    def _lacks_majority(self, names: list[str]) -> ChangeOutcome | None:
        """A majority of the new members must answer now. Otherwise the change would be the last entry that is ever committed."""
        since = self._runtime.clock() - self._runtime.config.election_max_s
        peers = self._members.peers
        silent = [
            name for name in names if name != self._me and not (peers[name].voter and peers[name].answered >= since)
        ]
        if len(names) - len(silent) > len(names) // 2:
            return None
        return refused(
            f"too few of the new members ({', '.join(names)}) answer: {', '.join(silent)} do not",
            "start them, or remove the dead ones first", again=True,
        )  # fmt: skip

    # Progress.

    def go_on(self) -> None:
        """Append the change if it is time."""
        change, members = self.current, self._members
        if change is None or change.index or not self._leader.leads or self._must_wait():
            return
        name = change.node_id
        if change.add:
            peer = members.peers[name]
            if peer.connected and peer.hello is not change.hello and self._has_old_data(change, peer):
                return
            if not (peer.connected and peer.voter and self._has_caught_up(change, peer)):
                return
            names = [*members.names, name]
        elif name == self._me:
            return
        else:
            names = [each for each in members.names if each != name]
        if self._lacks_majority(names) is not None or (change.add and self._has_old_data(change, members.peers[name])):
            return
        if not change.add:
            members.others[name] = LEAVING
        change.index = self._log.journal[-1][1] + 1
        self._leader.append(encode_member_list(names, change.request))

    def _must_wait(self) -> bool:
        return self._leader.paused or self._is_uncommitted() or self._is_new_leader()

    # hazard: oneatatime
    def _is_uncommitted(self) -> bool:
        """No change while the one before it is not committed.

        Two changes at once differ by two members: a majority of the newest list and one of the oldest need not meet. pysyncobj means to
        prevent this, but never sets the variable (s08).
        """
        return self._members.lists[-1].index > self._log.commit_index

    # hazard: owntermfirst
    def _is_new_leader(self) -> bool:
        """No change before an entry of the leader's own term is committed.

        Otherwise two leaders could each begin a change from the same list, one of them uncommitted on a minority. Their lists differ by two
        members, so their majorities need not meet. (Found after Raft's single-server changes were published; the remedy is its author's.)
        """
        return self._log.term_at(self._log.commit_index) != self._engine.term

    def _has_caught_up(self, change: Change, newcomer: Peer) -> bool:
        """Whether it is behind by a few entries, or by less than one election timeout: to a distant node, many are always in flight."""
        now, last = self._runtime.clock(), self._log.journal[-1][1]
        if now - change.noted_at > self._runtime.config.election_max_s:
            change.noted_at, change.noted_end = now, last
        return newcomer.match >= min(change.noted_end, last - CAUGHT_UP_ENTRIES)

    def _has_old_data(self, change: Change, newcomer: Peer) -> bool:
        """Whether the newcomer's handshake shows the data of another member, or of one that was removed. If so the change has ended.

        This may read the whole log, so it runs once for each connection and once before the newcomer counts, not for every answer.
        """
        hello = change.hello = newcomer.hello
        if hello is None:
            return False
        twins = [
            each.id
            for each in self._members.voters
            if each.connected and each.hello and each.hello.incarnation == hello.incarnation
        ]
        if twins:
            text = f"{newcomer.id} has a copy of the data directory of {twins[0]}"
        elif self._membership.was_removed(hello, doubted=True):
            text = f"{newcomer.id} still has the data of the member that was removed"
        else:
            return False
        self._end(refused(text, "start it with an empty data directory"))
        return True

    def _overdue(self, change: Change, connecting: bool) -> None:
        if self.current is not change or change.index:
            return
        name = change.node_id
        peer = self._members.peers.get(name)
        if not change.add or peer is None:
            if name != self._me:
                text = f"{name} could not be removed within {CONNECT_S:g} s"
                self._end(refused(text, "too few of the other members answer", again=True))
            return
        if connecting and peer.connected:
            return
        if refusal := self._runtime.net.refusals().get(name):
            text, hint = f"{name} was not added: {refusal.detail}", refusal.hint
        elif not peer.connected:
            text = f"{name} was not reached within {CONNECT_S:g} s"
            hint = f"start it with an empty data directory and --peers {','.join(self._members.names)}, then try again"
        else:
            text, hint = f"{name} has not caught up within {CATCH_UP_S:g} s", "see the logs of both nodes"
        self._end(refused(text, hint, again=True))

    def _end(self, outcome: ChangeOutcome) -> None:
        change, self.current = self.current, None
        if change is None:
            return
        logger.info(
            "raft.change_ended node=%s member=%s outcome=%s text=%s",
            self._me,
            change.node_id,
            outcome.kind,
            outcome.text or "-",
        )
        if self._members.others.get(change.node_id) == JOINING:
            self._members.set_other(change.node_id, None)
        change.settled(outcome)

    # What happens meanwhile.

    def applied(self, index: int) -> None:
        """An entry that lists the members was committed."""
        change = self.current
        if change is not None and 0 < change.index <= index:
            if not change.add:
                self._runtime.later(LEAVING_S, self._drop_leaving, change.node_id, True)
                self._drop_leaving(change.node_id, False)
            self._end(DONE)
        self.go_on()

    def _drop_leaving(self, name: str, in_any_case: bool) -> None:
        peer = self._members.peers.get(name)
        if self._members.others.get(name) == LEAVING and (in_any_case or peer is None or not peer.connected):
            self._members.set_other(name, None)

    def disconnected(self, peer: Peer) -> None:
        members, change = self._members, self.current
        if members.others.get(peer.id) == LEAVING and members.lists[0] is members.lists[-1]:
            self._runtime.soon(self._drop_leaving, peer.id, False)
        if change is not None and change.node_id == peer.id and members.others.get(peer.id) == JOINING:
            # It must return as soon as it had to come: no other change can begin while this one waits.
            self._runtime.later(CONNECT_S, self._overdue, change, True)

    def leadership_ended(self) -> None:
        self._end(UNSURE)
        for name in [name for name, why in self._members.others.items() if why in (JOINING, LEAVING)]:
            self._members.set_other(name, None)

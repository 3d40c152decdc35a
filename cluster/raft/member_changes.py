"""Adds and removes members. The Raft leader makes one change at a time, through the log.

A new node starts out as *joining*, like a learner in etcd: it receives the log but does not count toward a majority. It
must catch up with the log, just like a member that lost its data (see ``membership``), before the leader appends the
member list that includes it. A removed node is *leaving*: it keeps receiving the log until it has learned of its
removal.
"""

from __future__ import annotations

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
from tenure.runtime import logs

logger = logs.Logger(__name__)

CONNECT_S: Final = 10.0
"""Time allowed for a node that is being added to connect, or to reconnect after losing its connection."""
CATCH_UP_S: Final = 600.0
CAUGHT_UP_ENTRIES: Final = 64
LEAVING_S: Final = 10.0
"""How long the leader keeps replicating to a removed node, so that the node learns of its removal."""


@dataclass(slots=True)
class Change:
    """A membership change in progress.

    Attributes:
        replaces: a member that is removed once the new node has caught up, just before that node is added.
        index: the index of its log entry, or 0 until the entry is appended.
        hello: the new node's most recent handshake that has been checked for data from an earlier membership.
        sampled_at: when ``sampled_index`` was last updated, which happens about once per election timeout.
        sampled_index: the leader's last log index at that time. The new node has caught up once it reaches this index.
    """

    add: bool
    node_id: str
    request: bytes
    settled: Settled
    replaces: str = ""
    index: int = 0
    hello: Hello | None = None
    sampled_at: float = -inf
    sampled_index: int = 0


class MemberChanges(MemberChangesFields):
    """Processes requests to add or remove a member.

    Each request gets exactly one outcome: done, refused, or unsure if this node lost leadership.

    Attributes:
        current: the change in progress, if any.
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

    # Accepting and validating requests to add or remove a member.

    def request(self, add: bool, node_id: str, request: bytes, settled: Settled, replaces: str = "") -> None:
        """See ``ports.ReplicatedLog.change_members`` and ``Change``."""
        if not self._leader.leads:
            settled(UNSURE)
            return
        current = self.current
        if current is not None and current.request == request:
            # The client is retrying the same request, so its earlier connection must be gone.
            current.settled(UNSURE)
            current.settled = settled
            return
        if current is not None:
            text = f"another change is in progress: {current.node_id} is being {'added' if current.add else 'removed'}"
            settled(refused(text, "members change one at a time, so try again when that change is done", again=True))
            return
        existing = next((each for each in self._members.lists if each.change == request), None)
        if existing is not None and existing.index <= self._log.commit_index:
            settled(DONE)
            return
        change = Change(add, node_id, request, settled, replaces, 0 if existing is None else existing.index)
        rejection_reason = None if change.index else self._rejection_reason(change)
        if rejection_reason is not None:
            settled(rejection_reason)
            return
        self._begin(change)

    def cancel(self, why: str) -> None:
        """Give up the current change, unless its entry is already in the log."""
        if self.current is not None and not self.current.index:
            self._end(refused(why, "", again=True))

    def resize(self, voters: int) -> bool:
        """Append the number of members that a managed group should have. Returns False if that is not possible now."""
        if not self._leader.leads or self._leader.paused:
            return False
        self._leader.append(encode_member_list(self._members.names, b"", voters, self._members.lists[-1].incarnations))
        return True

    def involves(self, name: str) -> bool:
        """Return whether a node is a member, is being added, or has a removal that is not committed yet."""
        adding = self.current is not None and self.current.node_id == name
        return adding or any(name in each.names for each in self._members.lists)

    def _begin(self, change: Change) -> None:
        self.current = change
        members = self._members
        logger.info("raft.change node=%s %s=%s", self._me, "add" if change.add else "remove", change.node_id)
        self._runtime.later(CONNECT_S, self._on_timeout, change, True)
        if change.add and not change.index:
            known = members.peers.get(change.node_id)
            members.set_other(change.node_id, JOINING)
            if known is not None and known.connected:
                # The node is already connected, although it is not a member. Force a reconnect, because its handshake
                # may date from before an earlier membership.
                members.unlink(known)
            self._runtime.later(CATCH_UP_S, self._on_timeout, change, False)
        elif change.node_id == self._me and not self._transfer.start(None, self._on_transfer_outcome):
            text = f"{change.node_id} is the Raft leader, and no other member can take over now"
            self._end(refused(text, "try again when another member is up to date", again=True))
            return
        self.advance()

    def _on_transfer_outcome(self, outcome: ChangeOutcome) -> None:
        """Fail a request to remove the leader if the leadership transfer failed.

        If the transfer succeeded, the new leader performs the removal.
        """
        if outcome is not DONE:
            self._end(outcome)

    def _rejection_reason(self, change: Change) -> ChangeOutcome | None:
        name = change.node_id
        names = self._members.names
        if change.add:
            if name in names:
                return refused(f"{name} is already a member", f"the members are {', '.join(names)}")
            if self._members.others.get(name) == LEAVING:
                hint = "start it with an empty data directory, and try again"
                return refused(f"{name} was only just removed and may not have stopped yet", hint, again=True)
            if len(names) >= MEMBERS_MAX:
                return refused(
                    f"the Raft group already has the maximum of {len(names)} members", "remove a member first"
                )
            return None
        if name not in names:
            return refused(f"{name} is not a member", f"the members are {', '.join(names)}")
        if len(names) == 1:
            return refused(f"{name} is the last member", "a Raft group cannot be empty; stop the node instead")
        if name != self._me:
            return self._lacks_majority([each for each in names if each != name])
        return None

    def _lacks_majority(self, names: list[str]) -> ChangeOutcome | None:
        """Return a refusal unless a majority of the new member list is responding.

        Without such a majority, the group could not commit anything after the change.
        """
        since = self._runtime.clock() - self._runtime.config.election_min_s
        peers = self._members.peers
        silent = [
            name for name in names if name != self._me and not (peers[name].voter and peers[name].answered >= since)
        ]
        if len(names) - len(silent) > len(names) // 2:
            return None
        return refused(
            f"no majority of the new members ({', '.join(names)}) is available: no response from {', '.join(silent)}",
            "start those nodes, or first remove the ones that are permanently down", again=True,
        )  # fmt: skip

    # Carrying out the current membership change.

    def advance(self) -> None:
        """Append the entry for the current change, if all its preconditions are met.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        change = self.current
        members = self._members
        if change is None or change.index or not self._leader.leads or self._must_wait():
            return
        name = change.node_id
        if change.add:
            peer = members.peers[name]
            if peer.connected and peer.hello is not change.hello and self._has_old_data(change, peer):
                return
            if not (peer.connected and peer.voter and self._has_caught_up(change, peer)):
                return
            if change.replaces in members.names and self._remove_replaced(change):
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
        change.index = self._log.journal.last_index + 1
        self._leader.append(members.encode(names, change.request))

    def _remove_replaced(self, change: Change) -> bool:
        """Remove a dead member first, because adding to it would raise the majority and tolerate no more failures.

        Returns False if the majority needs that member, which has returned while another one failed.
        """
        names = [each for each in self._members.names if each != change.replaces]
        if self._lacks_majority(names) is not None:
            return False
        self._leader.append(self._members.encode(names, b"before " + change.request))
        return True

    def _must_wait(self) -> bool:
        return self._leader.paused or self._is_uncommitted() or self._is_new_leader()

    # Safeguard "one_change_at_a_time": two membership changes never run concurrently.
    def _is_uncommitted(self) -> bool:
        """Return whether the previous change is still uncommitted, in which case the next one must wait.

        With two concurrent changes, the oldest and newest lists differ by two members, so their majorities may not
        overlap. pysyncobj has a check for this, but never sets the variable that it tests.
        """
        return self._members.lists[-1].index > self._log.commit_index

    # Safeguard "commit_before_change": membership changes by successive leaders cannot conflict.
    def _is_new_leader(self) -> bool:
        """Return whether this leader has yet to commit an entry from its own term, in which case changes must wait.

        Otherwise two leaders could each start a change from the same list, with one change left uncommitted on a
        minority. Their lists would differ by two members, so their majorities might not overlap. This bug in
        single-server membership changes was found after their publication, and the fix is from Raft's author.
        """
        return self._log.term_at(self._log.commit_index) != self._engine.term

    def _has_caught_up(self, change: Change, newcomer: Peer) -> bool:
        """Return whether the new node lags by only a few entries, or by less than one election timeout.

        The second condition is for high-latency nodes, which always have many entries in flight.
        """
        now = self._runtime.clock()
        last = self._log.journal.last_index
        if now - change.sampled_at > self._runtime.config.election_max_s:
            change.sampled_at = now
            change.sampled_index = last
        return newcomer.match >= min(change.sampled_index, last - CAUGHT_UP_ENTRIES)

    def _has_old_data(self, change: Change, newcomer: Peer) -> bool:
        """Refuse the change and return True if the new node has the data of a current or removed member.

        This may scan the whole log, so it only runs once per connection and once more before the node is added.
        """
        hello = change.hello = newcomer.hello
        if hello is None:
            return False
        duplicates = [
            each.id
            for each in self._members.voters
            if each.connected and each.hello and each.hello.incarnation == hello.incarnation
        ]
        if duplicates:
            text = f"{newcomer.id} has a copy of the data directory of {duplicates[0]}"
        elif self._membership.was_removed(hello, if_unknown=True):
            text = f"{newcomer.id} was removed from the group earlier and still has its old data"
        else:
            return False
        self._end(refused(text, "start it with an empty data directory"))
        return True

    def _on_timeout(self, change: Change, connecting: bool) -> None:
        if self.current is not change or change.index:
            return
        name = change.node_id
        peer = self._members.peers.get(name)
        if not change.add or peer is None:
            if name != self._me:
                text = f"{name} could not be removed within {CONNECT_S:g} s"
                self._end(refused(text, "check that the other members are running and reachable", again=True))
            return
        if connecting and peer.connected:
            return
        if refusal := self._runtime.net.refusals().get(name):
            text = f"{name} was not added: {refusal.detail}"
            hint = refusal.hint
        elif not peer.connected:
            text = f"{name} could not be reached within {CONNECT_S:g} s"
            hint = f"start it with an empty data directory and --peers {','.join(self._members.names)}, then try again"
        else:
            text = f"{name} has not caught up within {CATCH_UP_S:g} s"
            hint = "check the logs of that node and the Raft leader"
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

    # Events that affect a change in progress.

    def applied(self, index: int) -> None:
        """Handle the commit of the membership entry at ``index``."""
        change = self.current
        if change is not None and 0 < change.index <= index:
            if not change.add:
                self._runtime.later(LEAVING_S, self._drop_leaving, change.node_id, True)
                self._drop_leaving(change.node_id, False)
            self._end(DONE)
        self.advance()

    def _drop_leaving(self, name: str, force: bool) -> None:
        peer = self._members.peers.get(name)
        if self._members.others.get(name) == LEAVING and (force or peer is None or not peer.connected):
            self._members.set_other(name, None)

    def disconnected(self, peer: Peer) -> None:
        members = self._members
        change = self.current
        if members.others.get(peer.id) == LEAVING and members.lists[0] is members.lists[-1]:
            self._runtime.soon(self._drop_leaving, peer.id, False)
        if change is not None and change.node_id == peer.id and members.others.get(peer.id) == JOINING:
            # Give the node a deadline to reconnect, because this change blocks all others while it waits.
            self._runtime.later(CONNECT_S, self._on_timeout, change, True)

    def leadership_ended(self) -> None:
        self._end(UNSURE)
        for name in [name for name, why in self._members.others.items() if why in (JOINING, LEAVING)]:
            self._members.set_other(name, None)

"""The group's members according to the log, and the set of peers that this node connects to.

Each membership entry holds the complete list, and adds or removes at most one member. A list takes effect on a node as
soon as its entry is appended, even before it is committed, and is reverted if the entry is truncated. Two consecutive
lists can safely be in use at the same time, because their majorities always overlap.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from tenure.cluster._peer import MembersFields
from tenure.cluster.raft.formats import MemberList, decode_member_list, encode_member_list, is_member_list
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.runtime import Runtime
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.text import program

logger = logs.Logger(__name__)

JOINING: Final = "joining"
LEAVING: Final = "leaving"
GUEST: Final = "guest"


class Members(MembersFields):
    """Tracks the voting members and this node's peers.

    Attributes:
        joined: whether this node has formed the group or caught up with it. Until then it does not vote or count toward
            a majority, because it may have lost votes and acknowledged entries along with its data.
        lists: the last applied member list, followed by the unapplied lists in the log. The last one is in effect.
        names: the members in the list that is in effect.
        others: the peers that are not members, each with its status: joining, leaving or guest. A guest is a node that
            claims to be a member but is not in this node's log yet.
        peers: all nodes that this node connects to.
        voters: the other members.
        followers: the voters plus the joining and leaving nodes. The leader replicates to all of them.
        from_snapshot: the member list in the latest snapshot.
        disconnect: called when a connected peer is dropped.
    """

    def __init__(self, runtime: Runtime, from_snapshot: MemberList | None) -> None:
        self._runtime = runtime
        self._meta = runtime.meta
        self._me = runtime.node_id
        self._configured = runtime.config.members
        self.joined = runtime.meta.joined
        self.from_snapshot = from_snapshot
        self.others: dict[str, str] = {}
        self.peers: dict[str, Peer] = {}
        self.names: tuple[str, ...] = ()
        self.majority = 1
        self.voters: tuple[Peer, ...] = ()
        self.followers: tuple[Peer, ...] = ()
        self.disconnect: Callable[[Peer], None]
        self._on_change: Callable[[Sequence[str]], None] = lambda names: None
        self.lists = self._lists_at_start()
        self.changed_at = runtime.clock()
        self._check_directory_owner()
        self._warn_about_member_mismatch()
        self.update()

    # Loading the member list at startup.

    # Safeguard "members_from_log": a restart does not undo membership changes.
    def _lists_at_start(self) -> list[MemberList]:
        """Load the member lists from the log. The newest list takes effect even if it is uncommitted.

        pysyncobj starts with the configured list and only updates it as entries are committed again. After a restart, a
        majority of the old members and a majority of the new members could then each elect a leader and commit
        different entries.
        """
        base = self._base()
        return [base, *self.lists_in_log(base.index)]

    def _base(self) -> MemberList:
        """Return the initial member list: from the snapshot, from when the group formed, or from the configuration."""
        if self.from_snapshot is not None:
            return self.from_snapshot
        known = tuple(sorted(self._meta.formed)) if self._meta.joined else ()
        return MemberList(0, known or self._configured, voters=self._meta.voters)

    def lists_in_log(self, after: int) -> list[MemberList]:
        return [
            decode_member_list(index, command)
            for command, index, _ in self._runtime.journal.in_memory()
            if index > after and is_member_list(command)
        ]

    def _warn_about_member_mismatch(self) -> None:
        listed = self.lists[-1].names
        if self.target:
            return
        if self.joined and listed != self._configured:
            logger.warning(
                "raft.peers_ignored node=%s kept=%s told=%s the configured members differ from those in the log and "
                "are ignored; to change the members, see '%s members --help'",
                self._me, ",".join(listed), ",".join(self._configured), program(),
            )  # fmt: skip
        known = {name for names in (self._meta.formed, *(each.names for each in self.lists)) for name in names}
        if self.joined and self._me not in known:
            logger.warning(
                "raft.not_member node=%s members=%s this node's address is not in the member list, so it cannot take "
                "part in elections; see '%s members add --help', or, if a majority of the nodes changed address, "
                "'%s recover --help' to start a new group with the new addresses",
                self._me, ",".join(listed), program(), program(),
            )  # fmt: skip

    def _check_directory_owner(self) -> None:
        """Raise UsageError if the data directory belongs to a node with a different address.

        There are two such cases. A member that runs with another member's data would count toward a majority without
        its own votes and entries. A single-node group that changed its address has no leader that could add the new
        address. A member that moved and was then added under its new address is accepted, because its log records that.
        """
        me = self._me
        mine = self._meta.incarnation
        listed = self.lists[-1].names
        formed = self._meta.formed
        owner = next((name for name, incarnation in sorted(formed.items()) if incarnation == mine), me)
        if owner == me or formed.get(me) == mine:
            return
        if listed == (owner,):
            raise UsageError(
                f"the data directory belongs to node {owner}, but this node is {me}, "
                "which is not a member of its Raft group",
                f"start the node as {owner} (--advertise), "
                f"or see '{program()} recover --help' to start a new group from its data",
            )
        if me in formed and me in listed and not self._meta.member_since:
            raise UsageError(
                f"the data directory belongs to node {owner}, but this node is {me}; each member needs its own data",
                f"start {me} with its own directory, or with an empty one if that was lost; if nodes have swapped "
                "addresses, swap the addresses or the directories back, and do not start any of them with an empty one",
            )

    @property
    def target(self) -> int:
        """The number of members that a managed group tries to keep, or 0 if the group is static."""
        return self.lists[-1].voters

    def encode(self, names: Collection[str], change: bytes = b"", admitted: str = "") -> bytes:
        """Return the log entry for a new member list, or the one that admits a peer with a new data directory."""
        incarnations = {name: each for name, each in self.lists[-1].incarnations.items() if name in names}
        for name, peer in self.peers.items():
            if name in names and (name == admitted or name not in self.names) and peer.hello is not None:
                incarnations[name] = peer.hello.incarnation
        return encode_member_list(names, change, self.target, incarnations)

    # Whether this node may take part in elections and count toward a majority.

    @property
    def listed(self) -> bool:
        """Whether this node is in the current member list."""
        return self._me in self.names

    def may_campaign(self) -> bool:
        return self.joined and self.listed

    def may_vote(self, term: int) -> bool:
        # Do not require this node to be listed, because its member list may be out of date.
        return self.joined and term > self._meta.no_vote_through

    def acknowledges(self) -> bool:
        """Return whether this node's acknowledgments count toward a majority.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        return self.joined

    def majority_answered(self, since: float) -> bool:
        """Return whether a majority, including this node, responded to a message sent at or after ``since``."""
        count = 1
        for peer in self.voters:
            if peer.voter and peer.answered >= since:
                count += 1
        return count >= self.majority

    # Updating the member list when the log changes.

    def appended(self, index: int, command: bytes) -> None:
        """Put a member list into effect after its entry was appended to the log."""
        new = decode_member_list(index, command)
        old = self.lists[-1]
        self.lists = [*self.lists, new]
        self.changed_at = self._runtime.clock()
        if new.names != old.names:
            logger.info(
                "raft.members node=%s index=%d members=%s before=%s",
                self._me,
                index,
                ",".join(new.names),
                ",".join(old.names),
            )
            self.update()

    def cut(self, index: int) -> None:
        """Revert the member lists that were removed by truncating the log at ``index``."""
        if self.lists[-1].index >= index:
            self.lists = [self.lists[0], *(each for each in self.lists[1:] if each.index < index)]
            logger.info("raft.members_rolled_back node=%s members=%s", self._me, ",".join(self.lists[-1].names))
            self.update()

    def applied(self, index: int) -> None:
        """Apply the committed membership entry at ``index``."""
        before = self.lists[0]
        while len(self.lists) > 1 and self.lists[1].index <= index:
            del self.lists[0]
        now = self.lists[0]
        if self._me in now.names and self._me not in before.names and now.index > self._meta.member_since:
            # Persist this, because after a restart the node only learns the commit index from a leader.
            self._meta.save(member_since=now.index)
        self.update()
        self._stop_if_removed(before)

    def replaced(self) -> None:
        """Reload the member lists after a snapshot was installed."""
        # After a restart, the first list may date from an earlier membership of this address. Compare with the list
        # that was in effect when the current one began, because the snapshot may precede the entry that adds this node.
        applied = [each for each in self.lists[1:] if each.index <= self._meta.member_since]
        before = applied[-1] if applied else self.lists[0]
        base = self._base()
        self.lists = [base, *self.lists_in_log(base.index)]
        self.update()
        self._stop_if_removed(before)

    def _stop_if_removed(self, before: MemberList) -> None:
        if self.lists[0].index <= self._meta.member_since:
            # The log is being replayed after a restart, and this removal happened before the node was added again.
            return
        if self.joined and self._me in before.names and not any(self._me in each.names for each in self.lists):
            self.removed(f"the members are now {', '.join(self.names)}")

    def removed(self, detail: str) -> None:
        if self.target:
            # In a managed group, the node keeps running until its replica has heard from the leader.
            return
        self._runtime.stop(
            f"node {self._me} was removed from its Raft group ({detail}); "
            "to add it again, start it with an empty data directory"
        )

    # Maintaining the set of peers to connect to.

    def on_change(self, call: Callable[[Sequence[str]], None]) -> None:
        """Register a callback that gets the member list once this node has joined, and whenever it changes."""
        self._on_change = call
        self.report()

    def report(self) -> None:
        if self.joined:
            self._on_change(self.names)

    def update(self) -> None:
        """Recompute the voters, the followers and the set of peers to connect to."""
        me = self._me
        before = self.names
        newest = self.lists[-1].names
        for name in newest:
            self.others.pop(name, None)
        wanted = dict.fromkeys(name for each in self.lists for name in each.names)
        wanted.update(dict.fromkeys(self.others))
        if me not in newest or not self.joined:
            # A node that is not a member yet can only find the group through its configured peers.
            wanted.update(dict.fromkeys(self._runtime.config.peers))
        wanted.pop(me, None)
        for name in [name for name in self.peers if name not in wanted]:
            self.unlink(self.peers.pop(name))
        for name in wanted:
            if name not in self.peers:
                self.peers[name] = self._new_peer(name)
        self.names = newest
        self.majority = len(newest) // 2 + 1
        self.voters = tuple(self.peers[name] for name in newest if name != me)
        self.followers = self.voters + tuple(self.peers[name] for name, why in self.others.items() if why != GUEST)
        if newest != before:
            self.report()
        # If this node has just become eligible for election, it has no election timer yet.
        self._runtime.arm_timer()

    def _new_peer(self, name: str) -> Peer:
        peer = Peer(name)
        peer.lost_at = self._runtime.clock()
        journal = self._runtime.journal
        peer.begin(journal.last_index if len(journal) else 1)
        self._runtime.net.add_peer(name)
        return peer

    def unlink(self, peer: Peer) -> None:
        """Close the connection to a peer. It is reopened if the node is still in ``peers``."""
        if peer.connected:
            self.disconnect(peer)
        # Defer this, because the caller may be a network callback.
        self._runtime.soon(self._drop_connection, peer.id)

    def _drop_connection(self, name: str) -> None:
        self._runtime.net.drop_peer(name)
        if name in self.peers:
            self._runtime.net.add_peer(name)

    def set_other(self, name: str, why: str | None) -> None:
        """Set the status of a peer that is not a member, or drop the peer if ``why`` is None."""
        if why is None:
            self.others.pop(name, None)
        elif name not in self.names:
            self.others[name] = why
        self.update()

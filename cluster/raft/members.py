"""The members according to the log, and the peers that follow from them.

Each change is an entry with the whole list of members, one member more or fewer than before. The list counts on a node as soon as the entry
is in its log, committed or not, and no longer when the entry is cut off. Two neighbouring lists may be in use at once: any majority of the
one has a node in common with any majority of the other.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from tenure.cluster._peer import MembersFields
from tenure.cluster.raft.formats import MemberList, decode_member_list, is_member_list
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.runtime import Runtime
from tenure.core.errors import UsageError

logger = logging.getLogger(__name__)

JOINING: Final = "joining"
LEAVING: Final = "leaving"
GUEST: Final = "guest"


class Members(MembersFields):
    """Who counts, and which peers there are.

    Attributes:
        joined: whether this node has formed the group or caught up with it. Until then it neither votes nor counts: it may have lost
            its data, and with it promises that it made.
        lists: the list that was applied last, then those that are in the log and not applied yet. The last one counts.
        names: the members of that last list.
        others: peers that are no members, and why they are connected: joining, leaving, or guests. A guest says that it is a
            member, and this node's log does not list it yet.
        peers: every node that this one connects with.
        voters: the other members.
        followers: the voters, and who joins or leaves: the leader sends its log to all of them.
        from_snapshot: the list in the snapshot that the log follows.
        disconnect: called for a peer that is dropped while it is connected.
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
        self._refuse_another_name()
        self._warn_of_differences()
        self.update()

    # At the start.

    # hazard: keepsmembers
    def _lists_at_start(self) -> list[MemberList]:
        """After a restart the newest list in the log counts, committed or not. What the node was configured with does not.

        pysyncobj starts with the configured list and changes it only as entries are committed again. After a restart it could take a
        majority of the old members for one, while the new members have theirs: two leaders commit different entries (s19).
        """
        base = self._base()
        return [base, *self.lists_in_log(base.index)]

    def _base(self) -> MemberList:
        """What counts before the first entry of the log: the snapshot's list, or those who formed the group, or the configured members."""
        if self.from_snapshot is not None:
            return self.from_snapshot
        known = tuple(sorted(self._meta.formed)) if self._meta.joined else ()
        return MemberList(0, known or self._configured)

    def lists_in_log(self, after: int) -> list[MemberList]:
        return [
            decode_member_list(index, command)
            for command, index, _ in self._runtime.journal.in_memory()
            if index > after and is_member_list(command)
        ]

    def _warn_of_differences(self) -> None:
        listed = self.lists[-1].names
        if self.joined and listed != self._configured:
            logger.warning(
                "raft.members_kept node=%s kept=%s told=%s use 'members add' and 'members remove' to change the members",
                self._me, ",".join(listed), ",".join(self._configured),
            )  # fmt: skip
        known = {name for names in (self._meta.formed, *(each.names for each in self.lists)) for name in names}
        if self.joined and self._me not in known:
            logger.warning(
                "raft.not_listed node=%s members=%s this address is not a member, so this node neither votes nor leads: "
                "add it with 'members add', or, if a majority has moved, start a new group under the new addresses with 'recover'",
                self._me, ",".join(listed),
            )  # fmt: skip

    def _refuse_another_name(self) -> None:
        """Raise UsageError if the data directory belongs to another member, or to a group of one under another address.

        A member with another's data would count, and has forgotten its own promises. Nobody could add the new address to a group of one.
        A member that has moved and was added under its new address is all right: its log says so.
        """
        me, mine, listed, formed = self._me, self._meta.incarnation, self.lists[-1].names, self._meta.formed
        was = next((name for name, incarnation in sorted(formed.items()) if incarnation == mine), me)
        if was == me or formed.get(me) == mine:
            return
        if listed == (was,):
            raise UsageError(
                f"the data directory belongs to node {was}, but this node is {me}: its raft group does not know that address",
                f"start it as {was} (--advertise), or start a new group from its data with 'recover'",
            )
        if me in formed and me in listed and not self._meta.member_since:
            raise UsageError(
                f"the data directory belongs to node {was}, but this node is {me}: both are members, and each needs its own data",
                f"start {me} with its own directory, or with an empty one if that is lost; "
                "if nodes have exchanged their addresses, exchange them, or the directories, back, and start none with an empty one",
            )

    # What this node may do.

    @property
    def listed(self) -> bool:
        """Whether this node is among the members that count."""
        return self._me in self.names

    def may_stand(self) -> bool:
        return self.joined and self.listed

    def may_vote(self, term: int) -> bool:
        # Not for members only: its own list may be out of date.
        return self.joined and term > self._meta.no_vote_through

    def acknowledges(self) -> bool:
        """Whether this node's acknowledgements count towards a majority."""
        return self.joined

    def majority_answered(self, since: float) -> bool:
        """Whether a majority, this node included, answered something that was sent at ``since`` or later."""
        count = 1
        for peer in self.voters:
            if peer.voter and peer.answered >= since:
                count += 1
        return count >= self.majority

    # What happens to the log.

    def appended(self, index: int, command: bytes) -> None:
        """An entry with a list of members is in the log."""
        new = decode_member_list(index, command)
        old, self.lists = self.lists[-1], [*self.lists, new]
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
        """The entry at ``index`` and everything after it were removed from the log."""
        if self.lists[-1].index >= index:
            self.lists = [self.lists[0], *(each for each in self.lists[1:] if each.index < index)]
            logger.info("raft.members_undone node=%s members=%s", self._me, ",".join(self.lists[-1].names))
            self.update()

    def applied(self, index: int) -> None:
        """The entry with a list of members at ``index`` is committed, and its turn to be applied has come."""
        before = self.lists[0]
        while len(self.lists) > 1 and self.lists[1].index <= index:
            del self.lists[0]
        now = self.lists[0]
        if self._me in now.names and self._me not in before.names and now.index > self._meta.member_since:
            # After a restart the node would not know that this was committed until a leader says so.
            self._meta.save(member_since=now.index)
        self.update()
        self._stop_if_removed(before)

    def replaced(self) -> None:
        """A snapshot has replaced the applied part of the log."""
        before, base = self.lists[0], self._base()
        self.lists = [base, *self.lists_in_log(base.index)]
        self.update()
        self._stop_if_removed(before)

    def _stop_if_removed(self, before: MemberList) -> None:
        if self.lists[0].index <= self._meta.member_since:
            return  # After a restart the log is applied from its start: this is how an earlier incarnation left.
        if self.joined and self._me in before.names and not any(self._me in each.names for each in self.lists):
            self.removed(f"its members are {', '.join(self.names)}")

    def removed(self, more: str) -> None:
        self._runtime.stop(
            f"node {self._me} was removed from its raft group ({more}); to add it again, start it with an empty data directory"
        )

    # The peers.

    def on_change(self, call: Callable[[Sequence[str]], None]) -> None:
        """Have ``call`` called with the members, now and whenever they change, once the log says who they are."""
        self._on_change = call
        self.report()

    def report(self) -> None:
        if self.lists[-1].index and self.joined:
            self._on_change(self.names)

    def update(self) -> None:
        """Work out who counts, who is sent the log, and whom the network connects with."""
        me, before, newest = self._me, self.names, self.lists[-1].names
        for name in newest:
            self.others.pop(name, None)
        wanted = dict.fromkeys(name for each in self.lists for name in each.names)
        wanted.update(dict.fromkeys(self.others))
        if me not in newest or not self.joined:
            # A newcomer knows only the nodes that it was configured with.
            wanted.update(dict.fromkeys(self._runtime.config.peers))
        wanted.pop(me, None)
        for name in [name for name in self.peers if name not in wanted]:
            self.unlink(self.peers.pop(name))
        for name in wanted:
            if name not in self.peers:
                self.peers[name] = self._new_peer(name)
        self.names, self.majority = newest, len(newest) // 2 + 1
        self.voters = tuple(self.peers[name] for name in newest if name != me)
        self.followers = self.voters + tuple(self.peers[name] for name, why in self.others.items() if why != GUEST)
        if newest != before:
            self.report()
        # A node that may stand only now has no timer for it.
        self._runtime.arm_timer()

    def _new_peer(self, name: str) -> Peer:
        peer = Peer(name)
        journal = self._runtime.journal
        peer.begin(journal[-1][1] if len(journal) else 1)
        self._runtime.net.add_peer(name)
        return peer

    def unlink(self, peer: Peer) -> None:
        """Close the connection. A peer that is still wanted connects again."""
        if peer.connected:
            self.disconnect(peer)
        # Not at once: this may be a call from the network.
        self._runtime.soon(self._drop_connection, peer.id)

    def _drop_connection(self, name: str) -> None:
        self._runtime.net.drop_peer(name)
        if name in self.peers:
            self._runtime.net.add_peer(name)

    def set_other(self, name: str, why: str | None) -> None:
        """Connect with a node that is no member, or with ``None`` no longer."""
        if why is None:
            self.others.pop(name, None)
        elif name not in self.names:
            self.others[name] = why
        self.update()

"""Forming a raft group, joining it, returning without one's data, and which nodes may connect as peers.

A node has *joined* once it has formed a group with all other nodes, or caught up with one. Until then it neither votes nor stands, and its
acknowledgements do not count: it may have lost its data, and with it promises that it made. ``members`` says whether a node that has joined
is a member.

A data directory that was restored from a backup names the members of the new group although no group has formed yet. Its log is the one
entry that stands for the restored state. A directory that was given up has a cluster id that no group has.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Sequence
from typing import Any, Final, TypeGuard

from tenure.cluster.platform import wall_clock
from tenure.cluster.platform.ports import Hello
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.config import RaftConfig
from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.formats import MemberList, encode_member_list
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.members import GUEST, Members
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.storage import Meta
from tenure.core.errors import UsageError

logger = logging.getLogger(__name__)

GUEST_S: Final = 5.0
"""A node that says that it is a member, and that this log does not list yet, stays a peer for this long without a connection."""

GIVEN_UP: Final = bytes(16)
_BEGAN_ANEW: Final = "node {} formed a raft group without its data, but it is a member of another one that still runs"
_BEGIN_EMPTY: Final = "start it with an empty data directory, without --single, and with --peers that have their data"


def refuse_directory(meta: Meta, config: RaftConfig) -> None:
    """Raise UsageError if this directory was given up, or restored for a group of other members. Nothing is changed."""
    if meta.cluster_id == GIVEN_UP:
        raise UsageError(_BEGAN_ANEW.format(config.node_id), _BEGIN_EMPTY)
    if _is_restored(meta) and sorted(meta.formed) != list(config.members):
        raise UsageError(
            f"the data directory of node {config.node_id} was restored for a raft group of {', '.join(sorted(meta.formed))}, "
            f"but this node is configured with {', '.join(config.members)}",
            "configure it with the members that it was restored for, or restore the backup into another directory for these",
        )


def _is_restored(meta: Meta) -> bool:
    return bool(meta.formed) and not meta.joined


class Membership:
    """See the module's docstring."""

    def __init__(
        self,
        runtime: Runtime,
        engine: PysyncobjEngine,
        log: RaftLog,
        members: Members,
        elections: Elections,
        leader: Replication,
    ) -> None:
        self._runtime = runtime
        self._me = runtime.node_id
        self._meta = runtime.meta
        self._engine = engine
        self._log = log
        self._members = members
        self._elections = elections
        self._leader = leader
        self._admission: tuple[int, int] | None = None
        self._mismatched: set[str] = set()
        self._expected = False

    # What this node says about itself.

    def hello_info(self) -> dict[str, Any]:
        """What this node tells its peers when it connects: see ``ports.Hello.info``.

        - ``blank``: it knows no term and no entry, so it has made no promise. A node that has formed a group says so until its first
          election.
        - ``peers``: the members as it knows them, or the configured ones until it has joined.
        - ``member_since``: index and term of the entry that made it a member the last time, according to its log. ``[-1, 0]``: none.
          Term 0: it has applied that entry, so it was certainly a member then. Term -1: it joined at that index, and its log has no such
          entry since.
        """
        config, members = self._runtime.config, self._members
        return {
            "blank": self._is_blank(),
            "joined": members.joined,
            "led": self._engine.leader is not None and not self._runtime.stopped,
            "formed": self._meta.formed,
            "peers": list(members.names if members.joined else config.members),
            "member_since": list(self._member_since()),
            "wall_ms": int(self._runtime.env.wall() * 1000),
            "silence_ms": int(config.election_min_s * 1000),
        }

    def _is_blank(self) -> bool:
        """Whether this node has made no promise: no vote, no term, no entry but a restored state."""
        meta, log = self._meta, self._log.journal
        if meta.term == 0 and log[-1][2] == 0:
            return True
        return _is_restored(meta) and len(log) == 1 and meta.term == log[0][2] and meta.voted_for is None

    def _member_since(self) -> tuple[int, int]:
        me, lists, begin, since = self._me, self._lists_since_joined(), -1, self._meta.member_since
        for at, each in enumerate(lists):
            if me in each.names and (at == 0 or me not in lists[at - 1].names):
                begin = at
        if begin < 0 or lists[begin].index < since:
            # No list in this log names this incarnation: the log may lack one from after it joined.
            return (since, -1) if since else (-1, 0)
        index = lists[begin].index
        applied = not begin or index <= since
        return index, 0 if applied else self._log.term_at(index)

    def _lists_since_joined(self) -> list[MemberList]:
        """The lists from the entry on with which this incarnation joined, if it was a member by then; otherwise all.

        What happened to an earlier incarnation says nothing about this one.
        """
        lists = self._members.lists
        for at, each in enumerate(lists):
            if each.index == self._meta.member_since and not each.change and self._me in each.names:
                return lists[at:]
        return lists

    def peers_wall_ms(self) -> int:
        """The latest wall clock among this node and its connected peers: what they said when they connected, plus the time since.

        Impossible times of peers are ignored. This node's own is not: see ``wall_clock.objection``.
        """
        walls = [int(self._runtime.env.wall() * 1000)]
        for peer in self._members.followers:
            said = peer.hello.info.get("wall_ms") if peer.connected and peer.hello is not None else None
            if isinstance(said, int):
                now = said + int((self._runtime.clock() - peer.connected_at) * 1000)
                if wall_clock.can_be(now):
                    walls.append(now)
                else:
                    logger.warning(
                        "raft.wall_clock node=%s peer=%s wall_ms=%d is ignored because it is impossible",
                        self._me,
                        peer.id,
                        now,
                    )
        return max(walls)

    def what_is_missing(self) -> str:
        """For people, while there is no leader: who does not answer, who has lost its data, and what to do."""
        members = self._members
        unreached = [peer.id for peer in members.voters if not peer.connected]
        blank = [peer.id for peer in members.voters if peer.connected and self._has_lost_its_data(peer.hello)]
        if len(members.names) - len(blank) >= members.majority:
            hint = (
                "a majority of the members must run and reach each other; if it is lost for good, see 'recover --help'"
            )
        elif self._runtime.config.ephemeral:
            hint = "a majority has restarted and kept nothing: stop all nodes, then start them"
        else:
            hint = "a majority has lost its data and cannot elect a leader: restore it, or see 'recover --help'"
        return f"unreached={','.join(unreached) or '-'} without_data={','.join(blank) or '-'} hint={hint}"

    def _has_lost_its_data(self, other: Hello | None) -> bool:
        """According to its handshake. It cannot have caught up since, because there is no leader."""
        return (
            other is not None
            and other.info.get("joined") is not True
            and self._meta.formed.get(other.node_id) != other.incarnation
        )

    # Forming a group.

    def try_to_form(self) -> None:
        """Form the group if every configured node is there and none can remember a promise to, or of, an earlier incarnation."""
        config, members = self._runtime.config, self._members
        if members.joined or self._expected:
            return
        if not config.peers and not self._is_blank():
            # It had other peers before, and has a part of another group's log.
            return
        configured = [members.peers[name] for name in config.peers if name in members.peers]
        if len(configured) < len(config.peers) or not all(self._agrees_to_form(peer) for peer in configured):
            return
        if why := wall_clock.objection(self._runtime.env.wall()):
            self._runtime.stop(why)
            return
        formed = {peer.id: peer.hello.incarnation for peer in configured if peer.hello is not None}
        formed[self._me] = self._meta.incarnation
        self._meta.save(formed=formed, joined=True)
        members.joined = True
        logger.info("raft.formed node=%s members=%s", self._me, ",".join(config.members))
        members.update()
        if config.single:
            self._engine.election_deadline = self._runtime.clock()
        else:
            self._elections.postpone()
        self._runtime.update_role()

    def _agrees_to_form(self, peer: Peer) -> bool:
        hello = peer.hello
        if not peer.connected or hello is None:
            return False
        theirs = _names(hello.info.get("peers"))
        if theirs != list(self._runtime.config.members):
            self._warn_once(
                peer.id,
                "raft.members_differ node=%s peer=%s mine=%s theirs=%s a group forms when all nodes have the same members",
                ",".join(self._runtime.config.members),
                ",".join(theirs),
            )
            return False
        if self._has_formed_with_this(hello):
            return True
        # Blank nodes have nothing in common, or the restored state that the cluster id is derived from.
        same = hello.cluster_id == self._meta.cluster_id
        if hello.info.get("blank") and not same:
            self._warn_once(
                peer.id,
                "raft.beginnings_differ node=%s peer=%s only one was restored from a backup, so they form no group",
            )
        return bool(hello.info.get("blank")) and same and self._is_blank()

    def _warn_once(self, peer: str, text: str, *more: str) -> None:
        if peer not in self._mismatched:
            self._mismatched.add(peer)
            logger.warning(text, self._me, peer, *more)

    def _has_formed_with_this(self, other: Hello) -> bool:
        """Whether that node has formed the group with this very incarnation."""
        formed = other.info.get("formed")
        return isinstance(formed, dict) and formed.get(self._me) == self._meta.incarnation

    def _avoid_second_group(self, other: Hello) -> None:
        """Take part in no second group while there is one that has this node among its members.

        This node has lost its data. It was configured with no other nodes, or with others that lost theirs, for example because the group
        has grown since its first day. Together they would form another group, or have done so already. Both groups would grant leases, or
        this node would count in the old one at once, with its promises forgotten.
        """
        me, meta, theirs = self._me, self._meta, _names(other.info.get("peers"))
        if other.info.get("joined") is not True or me not in theirs or self._has_formed_with_this(other):
            return
        joined = self._members.joined
        if not joined and other.node_id not in self._runtime.config.peers and not self._expected:
            self._expected = True
            logger.warning(
                "raft.expected node=%s by=%s this node has no data and is a member of that node's group, so it forms no other: "
                "to end that group, stop all its nodes, then restart this one",
                me, other.node_id,
            )  # fmt: skip
        # A restored group begins with a later entry: its operator decides which of the two is over.
        begun = joined and self._log.first == 1 and meta.formed.get(me) == meta.incarnation
        # The other group has a leader without the members of this one, which are fewer than half of its own.
        goes_on = (
            other.info.get("led") is True
            and len(self._members.names) * 2 < len(theirs)
            and other.cluster_id != meta.cluster_id
        )
        if (
            begun
            and other.cluster_id
            and (goes_on or not meta.cluster_id)
            and meta.formed.get(other.node_id) != other.incarnation
        ):
            meta.save(cluster_id=GIVEN_UP, joined=False, formed={})
            self._runtime.stop(f"{_BEGAN_ANEW.format(me)}: {other.node_id} belongs to that one; {_BEGIN_EMPTY}")

    # Joining a group.

    def admit(self, newcomer: Peer) -> None:
        """As leader: set the newcomer the entry that it must reach, as soon as it takes entries.

        That entry lists the members: the newcomer cannot know them otherwise.
        """
        if not newcomer.admission and newcomer.match and newcomer in self._members.followers:
            newcomer.admission = self._leader.append(encode_member_list(self._members.names))
            logger.info("raft.admit node=%s peer=%s index=%d", self._me, newcomer.id, newcomer.admission)
            self._runtime.send(newcomer.id, m.encode(m.ADMIT, self._engine.term, newcomer.admission))

    def on_admit(self, peer: Peer, message: list[Any]) -> None:
        _, term, index = message
        if term == self._engine.term and self._engine.leader is peer.node and not self._members.joined:
            self._admission = (term, index)
            self.join_if_admitted()

    def join_if_admitted(self) -> None:
        """Become a member if everything up to the admission's entry is here, committed and durable.

        That entry was appended after this incarnation had connected, and a majority without it committed it. So everything that an earlier
        incarnation helped to commit is in the log up to there. And a candidate that got its vote in a later term cannot win any more: every
        majority without this node includes one that has the entry, and that one votes only for candidates that have it too.
        """
        members = self._members
        if members.joined or self._admission is None:
            return
        term, index = self._admission
        if term != self._engine.term:
            self._admission = None
        elif self._log.commit_index >= index and self._log.durable_index >= index:
            # The entry lists the members, so the configured ones are out of date.
            lists = [each for each in members.lists if each.index]
            # An earlier incarnation may have voted in this very term. The members are saved without incarnations: those say who formed
            # the group together, and this node was not among them.
            formed = dict.fromkeys(lists[0].names, b"")
            self._meta.save(joined=True, no_vote_through=term, formed=formed, member_since=index)
            members.joined, self._admission, members.lists = True, None, lists
            logger.info("raft.joined node=%s term=%d index=%d", self._me, term, index)
            members.update()
            members.report()
            self._runtime.update_role()

    # Connections.

    def connected(self, peer: Peer, hello: Hello) -> None:
        self._avoid_second_group(hello)
        self.try_to_form()

    def disconnected(self, peer: Peer) -> None:
        if self._members.others.get(peer.id) == GUEST:
            self._runtime.soon(self._drop_guest, peer.id)

    def _drop_guest(self, name: str) -> None:
        peer = self._members.peers.get(name)
        if self._members.others.get(name) == GUEST and (peer is None or not peer.connected):
            self._members.set_other(name, None)

    def objection(self, other: Hello) -> tuple[str, str] | None:
        """Why an authenticated peer is refused: code and text. None: it may connect, and may become a guest by this call."""
        me, meta, members, config = self._me, self._meta, self._members, self._runtime.config
        if other.cluster_id and meta.cluster_id and other.cluster_id != meta.cluster_id:
            if members.joined:
                self._runtime.guard(self._avoid_second_group, other)
            return "cluster", "the two sides belong to different clusters"
        joined = other.info.get("joined") is True
        theirs = _names(other.info.get("peers"))
        if not members.joined and not joined:
            if theirs == list(config.members):
                return None
            mine = ", ".join(config.members)
            return "member", f"node {other.node_id} has the members {', '.join(theirs):.300}, and {me} has {mine:.300}"
        # Copies of a directory from before there was a group may have formed it together, one of them before the other.
        together = (
            meta.formed.get(other.node_id) == other.incarnation if members.joined else self._has_formed_with_this(other)
        )
        if other.incarnation == meta.incarnation and other.node_id != me and not together:
            # Its own promises are forgotten.
            text = f"nodes {other.node_id} and {me} have copies of one data directory: start whichever got the copy with an empty one"
            return "duplicate", text
        if other.node_id in members.peers:
            return None
        if me in theirs and self.was_removed(other):
            text = f"node {other.node_id} was removed from its raft group, whose members are {', '.join(members.names):.500}"
            return "removed", text
        acquainted = joined and other.node_id in theirs and bool({me, *config.peers} & set(theirs))
        same = other.cluster_id == meta.cluster_id or not meta.cluster_id
        if acquainted and same and (me in theirs or not members.joined):
            # Probably a member that this log does not list yet because it is behind. It may be the new leader.
            members.set_other(other.node_id, GUEST)
            self._runtime.later(GUEST_S, self._drop_guest, other.node_id)
            return None
        how = f"add it with 'members add {other.node_id}'"
        return "member", f"node {other.node_id} is not a member of the raft group of {me}; {how}"

    # Removals that a node has not heard of.

    def was_removed(self, other: Hello, doubted: bool = False) -> bool:
        """Whether that node was a member, is none any more according to what is applied here, and does not know it.

        ``doubted``: the answer if this log does not go back to the entry that made it a member.
        """
        log, since = self._log, other.info.get("member_since")
        if not self._members.joined or other.info.get("joined") is not True or not _is_pair(since):
            return False
        if log.installing:
            # The state is the snapshot's, and its members do not count yet.
            return False
        index, term = since
        if not 0 <= index <= log.applied_index or other.node_id in self._members.lists[0].names:
            return False
        if term == 0:
            return True
        later = [each for each in self._members.lists_in_log(index) if each.index <= log.applied_index]
        if any(other.node_id in each.names for each in later):
            return True
        if index >= log.first:
            # Its entry may never have been committed, and its log may lack one that was.
            return log.term_at(index) == term
        if term < 0:
            # If an entry ever listed it, its log lacks that entry. If its removal is not after the first entry of this log, it is sent a
            # snapshot from after it and never meets it. If a change comes first after that, nothing tells whether it was the removal.
            return doubted and bool(later) and later[0].index > log.first and later[0].change != b""
        return doubted

    def removal_reported(self, by: str, text: str) -> None:
        """A peer that this node called says that this node is no longer a member."""
        # The removal may be in this log, with nobody left who would say that it is committed. But if an addition follows it, the peer may
        # speak of the past.
        names = [self._me in each.names for each in self._lists_since_joined()]
        once = sum(now and not before for before, now in itertools.pairwise([False, *names])) == 1
        if self._members.joined and once and any(by in each.names for each in self._members.lists):
            self._members.removed(f"{by} says: {text}")


def _is_pair(value: object) -> TypeGuard[Sequence[int]]:
    return isinstance(value, list | tuple) and len(value) == 2 and all(type(each) is int for each in value)


def _names(value: object) -> list[str]:
    return sorted(str(name) for name in value) if isinstance(value, list | tuple) else []

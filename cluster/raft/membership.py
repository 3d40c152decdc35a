"""Forming a Raft group, joining one, rejoining after data loss, and deciding which nodes may connect as peers.

A node has *joined* once it has formed a group with all other nodes or caught up with an existing group. Until then it
does not vote or start elections, and its acknowledgments do not count, because it may have lost earlier votes and
entries along with its data. The ``members`` module tracks whether a joined node is currently a member.

Two kinds of data directory are special. One that was restored from a backup lists the members of the new group before
that group has formed, and its log has a single entry that represents the restored state. One that was abandoned has an
all-zero cluster id, which no group uses.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, Final, TypeGuard

from tenure.cluster.platform import wall_clock
from tenure.cluster.platform.ports import Hello
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.config import RaftConfig
from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.formats import MemberList
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.members import GUEST, Members
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime
from tenure.cluster.storage import TERM, Meta
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.text import program

logger = logs.Logger(__name__)

GUEST_TIMEOUT_S: Final = 5.0
"""How long to wait for a connection from a guest: a node that claims membership but is not in this node's log yet."""

ABANDONED_CLUSTER_ID: Final = bytes(16)
_SECOND_GROUP_ERROR: Final = (
    "node {} lost its data and formed a new Raft group, but its original group is still running"
)
_SECOND_GROUP_HINT: Final = (
    "start it with an empty data directory, without --single, and with --peers that have their data"
)


def check_directory(meta: Meta, config: RaftConfig) -> None:
    """Raise UsageError if the data directory was abandoned, or was restored for a different set of members."""
    if meta.cluster_id == ABANDONED_CLUSTER_ID:
        raise UsageError(_SECOND_GROUP_ERROR.format(config.node_id), _SECOND_GROUP_HINT)
    if meta.is_restored and sorted(meta.formed) != list(config.members):
        raise UsageError(
            f"the data directory of node {config.node_id} was restored for a Raft group of "
            f"{', '.join(sorted(meta.formed))}, but this node is configured with {', '.join(config.members)}",
            "configure the members that the directory was restored for, "
            "or restore the backup into a new directory for the configured members",
        )


class Membership:
    """Forms or joins a Raft group, and decides which peers may connect."""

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
        self._listed_in_other_group = False

    # Handshake data and diagnostics.

    def hello_info(self) -> dict[str, Any]:
        """Return the data that this node sends to a peer in the handshake. See ``ports.Hello.info``.

        - ``blank``: the node has no term and no entries, so it has never voted or acknowledged anything. A node that
          has formed a group stays blank until its first election.
        - ``peers``: the members according to its log, or the configured members if it has not joined yet.
        - ``member_since``: the index and term of the entry that most recently made it a member, or ``[-1, 0]`` if there
          is none. A term of 0 means that it has applied the entry, so it was definitely a member. A term of -1 means
          that it joined at that index, and that its log has no later entry that adds it.
        """
        config = self._runtime.config
        members = self._members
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
        """Return whether this node has no vote, term or log entry, other than a state restored from a backup."""
        meta = self._meta
        log = self._log.journal
        if meta.term == 0 and log[-1][TERM] == 0:
            return True
        return meta.is_restored and len(log) == 1 and meta.term == log[0][TERM] and meta.voted_for is None

    def _member_since(self) -> tuple[int, int]:
        lists = self._lists_since_joined()
        begin = -1
        since = self._meta.member_since
        for at, each in enumerate(lists):
            if self._me in each.names and (at == 0 or self._me not in lists[at - 1].names):
                begin = at
        if begin < 0 or lists[begin].index < since:
            # The log has no member list that includes this node since it last joined. A list that was appended after it
            # joined may not have arrived yet.
            return (since, -1) if since else (-1, 0)
        index = lists[begin].index
        applied = not begin or index <= since
        return index, 0 if applied else self._log.term_at(index)

    def _lists_since_joined(self) -> list[MemberList]:
        """Return the member lists starting at the entry that admitted this node, or all lists if that entry omits it.

        This excludes additions and removals from before the node was restarted with an empty data directory.
        """
        lists = self._members.lists
        for at, each in enumerate(lists):
            if each.index == self._meta.member_since and not each.change and self._me in each.names:
                return lists[at:]
        return lists

    def peers_wall_ms(self) -> int:
        """Return the latest wall-clock time among this node and its connected peers, in milliseconds.

        A peer's time is the one from its handshake plus the time elapsed since. Implausible times from peers are
        ignored. This node's own time is always included, and is checked by ``wall_clock.rejection_reason``.
        """
        times_ms = [int(self._runtime.env.wall() * 1000)]
        for peer in self._members.followers:
            reported = peer.hello.info.get("wall_ms") if peer.connected and peer.hello is not None else None
            if isinstance(reported, int):
                now = reported + int((self._runtime.clock() - peer.connected_at) * 1000)
                if wall_clock.is_plausible(now):
                    times_ms.append(now)
                else:
                    logger.warning(
                        "raft.wall_clock_ignored node=%s peer=%s wall_ms=%d ignoring the peer's implausible wall clock",
                        self._me,
                        peer.id,
                        now,
                    )
        return max(times_ms)

    def explain_missing_leader(self) -> str:
        """Return log fields that explain why there is no leader: unreachable members, lost data, and a hint."""
        members = self._members
        unreached = [peer.id for peer in members.voters if not peer.connected]
        blank = [peer.id for peer in members.voters if peer.connected and self._has_lost_its_data(peer.hello)]
        if len(members.names) - len(blank) >= members.majority:
            hint = (
                "a majority of the members must be running and able to reach each other; "
                f"if they are permanently lost, see '{program()} recover --help'"
            )
        elif self._runtime.config.ephemeral:
            hint = "a majority of the ephemeral nodes restarted and lost their state; stop all nodes, then start them"
        else:
            hint = (
                "a majority lost its data and cannot elect a leader; "
                f"restore the data, or see '{program()} recover --help'"
            )
        return f"unreached={','.join(unreached) or '-'} without_data={','.join(blank) or '-'} hint={hint}"

    def _has_lost_its_data(self, other: Hello | None) -> bool:
        """Return whether a peer's handshake shows that it lost its data.

        The handshake is still accurate, because the peer cannot catch up while there is no leader.
        """
        return (
            other is not None
            and other.info.get("joined") is not True
            and self._meta.formed.get(other.node_id) != other.incarnation
        )

    # Forming a group.

    def try_to_form(self) -> None:
        """Form the group if all configured nodes are connected and none of them has existing Raft state."""
        config = self._runtime.config
        members = self._members
        if members.joined or self._listed_in_other_group or not config.forms:
            return
        if not config.peers and not self._is_blank():
            # This node used to have peers, and holds part of another group's log.
            return
        configured = [members.peers[name] for name in config.peers if name in members.peers]
        if len(configured) < len(config.peers) or not all(self._agrees_to_form(peer) for peer in configured):
            return
        if why := wall_clock.rejection_reason(self._runtime.env.wall()):
            self._runtime.stop(why)
            return
        formed = {peer.id: peer.hello.incarnation for peer in configured if peer.hello is not None}
        formed[self._me] = self._meta.incarnation
        self._meta.save(formed=formed, joined=True)
        members.joined = True
        log = logger.info if configured else logger.debug
        log("raft.formed node=%s members=%s", self._me, ",".join(config.members))
        members.update()
        members.report()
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
                "raft.members_differ node=%s peer=%s mine=%s theirs=%s "
                "the group cannot form until all nodes are configured with the same members",
                ",".join(self._runtime.config.members),
                ",".join(theirs),
            )
            return False
        if self._formed_with_this_node(hello):
            return True
        # Nodes with no Raft history have the same cluster id if all are empty, or all were restored from the same
        # backup.
        same = hello.cluster_id == self._meta.cluster_id
        if hello.info.get("blank") and not same:
            self._warn_once(
                peer.id,
                "raft.restore_mismatch node=%s peer=%s "
                "the group cannot form because these nodes were not restored from the same backup",
            )
        return bool(hello.info.get("blank")) and same and self._is_blank()

    def _warn_once(self, peer: str, text: str, *more: str) -> None:
        if peer not in self._mismatched:
            self._mismatched.add(peer)
            logger.warning(text, self._me, peer, *more)

    def _formed_with_this_node(self, other: Hello) -> bool:
        """Return whether the other node formed the group with this node, and this node still has the same data."""
        formed = other.info.get("formed")
        return isinstance(formed, dict) and formed.get(self._me) == self._meta.incarnation

    def _avoid_second_group(self, other: Hello) -> None:
        """Keep this node out of a second group while an existing group still lists it as a member.

        This can happen when a node has lost its data and is configured either with no peers or only with peers that
        also lost theirs, for example because the group has grown since the configuration was written. Such nodes would
        form a new group, or may already have. Either both groups would then grant leases, or this node would
        immediately count toward the old group's majority without its earlier votes and entries.
        """
        me = self._me
        meta = self._meta
        theirs = _names(other.info.get("peers"))
        if other.info.get("joined") is not True or me not in theirs or self._formed_with_this_node(other):
            return
        if meta.voters:
            # A managed group has its own rules for forming, in ``group.forming``.
            return
        joined = self._members.joined
        if not joined and other.node_id not in self._runtime.config.peers and not self._listed_in_other_group:
            self._listed_in_other_group = True
            logger.warning(
                "raft.old_group_exists node=%s by=%s this node has no data but is a member of the other node's "
                "group, so it will not form a new one; to discard that group, "
                "stop all of its nodes and then restart this node",
                me, other.node_id,
            )  # fmt: skip
        # This excludes groups restored from a backup, whose log starts after index 1. For those, the operator decides
        # which group to keep.
        formed_from_scratch = joined and self._log.first == 1 and meta.formed.get(me) == meta.incarnation
        # The other group has a leader, and is more than twice as large as this one.
        other_is_active = (
            other.info.get("led") is True
            and len(self._members.names) * 2 < len(theirs)
            and other.cluster_id != meta.cluster_id
        )
        if (
            formed_from_scratch
            and other.cluster_id
            and (other_is_active or not meta.cluster_id)
            and meta.formed.get(other.node_id) != other.incarnation
        ):
            meta.save(cluster_id=ABANDONED_CLUSTER_ID, joined=False, formed={})
            self._runtime.stop(f"{_SECOND_GROUP_ERROR.format(me)} (reported by {other.node_id}); {_SECOND_GROUP_HINT}")

    # Joining a group.

    def admit(self, newcomer: Peer) -> None:
        """On the leader, append the log entry that admits a new node, as soon as that node can receive entries.

        The node has joined once its log is committed up to this entry. The entry holds the member list, because the new
        node has no other way to learn it.
        """
        if not newcomer.admission and newcomer.match and newcomer in self._members.followers:
            newcomer.admission = self._leader.append(self._members.encode(self._members.names, admitted=newcomer.id))
            logger.info("raft.admit node=%s peer=%s index=%d", self._me, newcomer.id, newcomer.admission)
            self._runtime.send(newcomer.id, m.encode(m.ADMIT, self._engine.term, newcomer.admission))

    def on_admit(self, peer: Peer, message: list[Any]) -> None:
        _, term, index = message
        if term == self._engine.term and self._engine.leader is peer.node and not self._members.joined:
            self._admission = (term, index)
            self.join_if_admitted()

    def join_if_admitted(self) -> None:
        """Join the group once the log is committed and durable up to the index that the leader requires for joining.

        An incarnation is this node with one particular data directory. The entry was appended after the current
        incarnation connected, and was committed by a majority that excludes it. The log up to that entry therefore
        contains everything that an earlier incarnation helped to commit. A candidate that an earlier incarnation voted
        for in a later term can no longer win, because every majority without this node includes a node that has the
        entry and only votes for candidates that have it too.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        members = self._members
        if members.joined or self._admission is None:
            return
        term, index = self._admission
        if term != self._engine.term:
            self._admission = None
        elif self._log.commit_index >= index and self._log.durable_index >= index:
            # Drop the configured member list (index 0), because the list from the leader supersedes it.
            lists = [each for each in members.lists if each.index]
            # Do not vote in this term, because this node may have voted in it before losing its data. Save the members
            # without their incarnation ids, which are only recorded by the nodes that formed the group.
            formed = dict.fromkeys(lists[0].names, b"")
            self._meta.save(joined=True, no_vote_through=term, formed=formed, member_since=index)
            members.joined = True
            self._admission = None
            members.lists = lists
            logger.info("raft.joined node=%s term=%d index=%d", self._me, term, index)
            members.update()
            members.report()
            self._runtime.update_role()

    # Accepting and rejecting connections from peers.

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

    def rejection_reason(self, other: Hello) -> tuple[str, str] | None:
        """Return an error code and a message if an authenticated peer must be rejected, or None if it may connect.

        As a side effect, the peer may be registered as a guest: a node that claims to be a member but is not in this
        node's log yet.
        """
        me = self._me
        meta = self._meta
        members = self._members
        config = self._runtime.config
        if other.cluster_id and meta.cluster_id and other.cluster_id != meta.cluster_id:
            if members.joined:
                self._runtime.guard(self._avoid_second_group, other)
            return "cluster", "the two sides belong to different clusters"
        joined = other.info.get("joined") is True
        theirs = _names(other.info.get("peers"))
        if not (members.joined or config.forms or config.peers or meta.cluster_id):
            return "spare", f"node {me} has not found its Raft group yet"
        if not members.joined and not joined:
            if meta.voters and theirs != list(config.members):
                return "spare", f"neither {other.node_id} nor {me} votes"
            if theirs == list(config.members):
                return None
            mine = ", ".join(config.members)
            text = f"node {other.node_id} is configured with the members {', '.join(theirs):.300}"
            return "member", f"{text}, but {me} is configured with {mine:.300}"
        # Two nodes with copies of the same unused data directory may have formed a group together, which is allowed.
        # One of them may have finished forming it before the other.
        formed_together = (
            meta.formed.get(other.node_id) == other.incarnation
            if members.joined
            else self._formed_with_this_node(other)
        )
        if other.incarnation == meta.incarnation and other.node_id != me and not formed_together:
            # The node that runs with the copy has lost its own votes and entries.
            text = (
                f"nodes {other.node_id} and {me} have copies of the same data directory; "
                "restart the node that received the copy with an empty directory"
            )
            return "duplicate", text
        return None if other.node_id in members.peers else self._check_stranger(other, theirs)

    def _check_stranger(self, other: Hello, theirs: list[str]) -> tuple[str, str] | None:
        """Reject a peer that this node does not connect to, or register it as a guest."""
        members = self._members
        if self._me in theirs and self.was_removed(other):
            if members.target:
                return "spare", f"node {other.node_id} no longer votes"
            names = ", ".join(members.names)
            text = f"node {other.node_id} was removed from its Raft group, whose members are {names:.500}"
            return "removed", text
        if self._is_guest(other, theirs):
            # The peer is probably a member that is missing because this node's log is behind. It may even be the new
            # leader.
            members.set_other(other.node_id, GUEST)
            self._runtime.later(GUEST_TIMEOUT_S, self._drop_guest, other.node_id)
            return None
        managed = members.target or self._meta.voters
        code = "spare" if managed else "member" if other.info.get("joined") is True else "client"
        return code, f"node {other.node_id} is not a member of the Raft group of {self._me}"

    def _is_guest(self, other: Hello, theirs: list[str]) -> bool:
        """Return whether a peer that is not in this node's log appears to be a member of the same group."""
        own_id = self._meta.cluster_id
        if other.info.get("joined") is not True or other.node_id not in theirs:
            return False
        if own_id and other.cluster_id != own_id:
            return False
        if self._me in theirs:
            return True
        # A node that is about to be added knows its group by the cluster id, or else by its configured peers.
        return not self._members.joined and bool(own_id or set(self._runtime.config.peers) & set(theirs))

    # Detecting nodes that were removed from the group but never received the log entry that removed them.

    def was_removed(self, other: Hello, if_unknown: bool = False) -> bool:
        """Return whether the other node still considers itself a member although its removal was applied here.

        ``if_unknown`` is the value to return if this log no longer reaches back to the entry that added the node.
        """
        log = self._log
        since = other.info.get("member_since")
        if not self._members.joined or other.info.get("joined") is not True or not _is_pair(since):
            return False
        if log.installing:
            # The snapshot's state is already loaded, but its member list is not in effect yet.
            return False
        index, term = since
        if not 0 <= index <= log.applied_index or other.node_id in self._members.lists[0].names:
            return False
        if term == 0:
            return True
        # With a term of -1, the entry at ``index`` may be an addition that the node applied and then lost in a crash.
        after = index - 1 if term < 0 else index
        later = [each for each in self._members.lists_in_log(after) if each.index <= log.applied_index]
        if any(other.node_id in each.names for each in later):
            return True
        if index >= log.first:
            # The entry that added the node may never have been committed, so check that this log has the same one.
            return log.term_at(index) == term
        if term < 0:
            # The other node's log has no entry that adds it. If it was removed at or before the start of this log, it
            # will receive a later snapshot and never apply its removal. So if the first member list in this log comes
            # from a membership change, assume that the change may have been that removal.
            return if_unknown and bool(later) and later[0].index > log.first and later[0].change != b""
        return if_unknown

    def removal_reported(self, by: str, text: str) -> None:
        """Handle a peer's report that this node is no longer a member."""
        # The removal may be in this log, with no leader left to confirm that it is committed. If the log adds this node
        # again afterward, the report may be out of date and is ignored.
        names = [self._me in each.names for each in self._lists_since_joined()]
        added_once = sum(now and not before for before, now in itertools.pairwise([False, *names])) == 1
        if self._members.joined and added_once and any(by in each.names for each in self._members.lists):
            self._members.removed(f"reported by {by}: {text}")


def _is_pair(value: object) -> TypeGuard[Sequence[int]]:
    return isinstance(value, list | tuple) and len(value) == 2 and all(type(each) is int for each in value)


def _names(value: object) -> list[str]:
    return sorted(str(name) for name in value) if isinstance(value, list | tuple) else []

"""A replica's side of a recovery: leaving the old group, and bootstrapping the new one.

A recovery starts by itself if it cannot lose anything, as ``group.succession`` decides. Otherwise it takes
``tenure recover --connect``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from tenure.cluster._table import LeaseTable
from tenure.cluster.config import NodeConfig
from tenure.cluster.group import succession
from tenure.cluster.group.forming import PollResult
from tenure.cluster.platform.ports import Connection, Env
from tenure.cluster.platform.wakeup import Unchanged, completed
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.status import Report
from tenure.cluster.raft.formats import MemberList, encode_snapshot
from tenure.cluster.recovery import directories
from tenure.cluster.recovery.backup import ID_BYTES, Backup, NewGroupState, inherited_state, new_group_state
from tenure.cluster.replica.directory import DataDirectory
from tenure.cluster.replica.node import Node
from tenure.cluster.server import replies
from tenure.cluster.server.context import Handlers, Responder
from tenure.cluster.storage import Storage
from tenure.cluster.storage.meta import split_ids
from tenure.cluster.storage.offline import StoppedNodeData, read_set_aside
from tenure.cluster.storage.storage import hint_for
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, Unavailable

logger = logs.Logger(__name__)

T = TypeVar("T")

LEAVE_AFTER_S: Final = 2.0
"""How long the conditions for leaving must hold. A single poll can mislead, because its answers differ in age."""


class SurvivingReplica(Protocol):
    """What a recovery needs from its replica."""

    @property
    def node(self) -> Node | None: ...
    def report(self) -> Report: ...
    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None: ...
    def update(self, **changes: Any) -> None:
        """Save changes of the meta file. If they change the node's part, stop the node at once, and restart it."""


class Survivor:
    """Takes part in the recoveries of one replica's group."""

    def __init__(self, env: Env, config: NodeConfig, directory: DataDirectory, owner: SurvivingReplica) -> None:
        self._env = env
        self._config = config
        self._directory = directory
        self._owner = owner
        self._busy = asyncio.Lock()
        self._found_at: list[str] = []
        self._leaving = Unchanged(env)
        self._stored: tuple[Storage, Sequence[MemberList]] | None = None

    def describe(self, report: Report) -> Report:
        """Add to the replica's report what a recovery needs to know about its data."""
        meta = self._directory.storage.meta
        report = report._replace(left=meta.data_state == "left", inherited=meta.inherited)
        if not meta.joined:
            return report._replace(set_aside=meta.set_aside)
        lists = self._member_lists(report.passive)
        latest = lists[-1]
        was_added = meta.member_since >= latest.index or meta.address in lists[-2:][0].names
        return report._replace(
            data_of=meta.address,
            members=tuple((name, latest.incarnations.get(name, b"")) for name in latest.names),
            established=meta.address in latest.names and was_added,
            candidacy=meta.candidacy,
            successor=meta.successor,
        )

    def _member_lists(self, passive: bool) -> Sequence[MemberList]:
        node = self._owner.node
        storage = self._directory.storage
        if not passive:
            self._stored = None
            return directories.member_lists(storage) if node is None else node.raft.member_lists
        if self._stored is None or self._stored[0] is not storage:
            self._stored = (storage, directories.member_lists(storage))
        return self._stored[1]

    # A recovery that starts by itself.

    def addresses(self) -> list[str]:
        """Return where to ask besides the addresses that discovery lists, which may be only some of the replicas."""
        return [*self._found_at, *dict(self._owner.report().members)]

    async def advance(self, poll: PollResult) -> CoordinationError | None:
        """Take the next step of a managed replica that has no leader, and return why it must wait, if that is known.

        The node may be restarting afterwards.
        """
        owner = self._owner
        self._found_at = list(poll.reports)
        async with self._busy:
            me = owner.report()
            others = list(poll.reports.values())
            group = [me, *succession.holders_of(me, others)]
            led = any(each.cluster_id in poll.led for each in group)
            usable = self._directory.is_placed and self._directory.mismatch() is None
            step = succession.SuccessionStep()
            if usable and not led and owner.node is not None and not _has_quorum(owner.node):
                step = succession.decide(me, others)
            if self._leaving.lasts(step.action == "leave" and me.position, LEAVE_AFTER_S):
                self._leave(self._env.entropy(ID_BYTES), max(each.cluster_id for each in group))
            elif step.action == "name":
                owner.update(successor=step.successor)
            elif step.action == "found":
                try:
                    await self._inherit(me, others)
                except OSError as error:
                    return Unavailable(f"the recovered state cannot be saved: {error}", hint_for(error))
            return step.waiting

    def _leave(self, candidacy: bytes, cluster_id: bytes) -> None:
        logger.warning("replica.left_group node=%s cluster_id=%s", self._owner.report().address, cluster_id.hex())
        self._owner.update(data_state="left", candidacy=candidacy, successor=b"", cluster_id=cluster_id)

    async def _inherit(self, me: Report, others: Collection[Report]) -> None:
        storage = self._directory.storage
        if not succession.has_won(me):
            self._save_victory(me)
        relatives = [
            each for each in others if (each.cluster_id or each.wanted_id) in (me.cluster_id, *me.predecessors)
        ]
        earlier = succession.predecessors([me, *relatives])
        read = self._reader(me, empty=False)
        new = await self._in_thread(lambda: inherited_state(read(), me.address, me.candidacy))
        changes = await self._save_state(new)
        logger.warning("replica.moved_group node=%s cluster_id=%s", me.address, new.cluster_id.hex())
        inherited = tuple(end for end in storage.meta.inherited if end.cluster_id in earlier)
        self._owner.update(**changes, predecessors=earlier, inherited=inherited)

    def _save_victory(self, me: Report) -> None:
        """Store that this replica has won the vote for the recovery.

        The votes cannot be counted again after a crash, because the new state replaces the list of members.
        """
        storage = self._directory.storage
        self._owner.update(successor=me.candidacy, inherited=(*storage.meta.inherited, storage.log_end))

    # A recovery by command.

    def handlers(self, node: Node) -> Handlers:
        """Return the handlers with which a node of the replica answers LEAVE and RECOVER."""

        def handle(connection: Connection, operation: list[Any], respond: Responder) -> None:
            if connection.hello.role == "admin":
                self._owner.spawn(self._answer(node, operation, respond), "tenure-recover")
            else:
                respond(replies.admin_required("recovering a Raft group"))

        return {Op.LEAVE: handle, Op.RECOVER: handle}

    async def _answer(self, node: Node, operation: list[Any], respond: Responder) -> None:
        async with self._busy:
            if self._owner.node is not node:
                respond(replies.CLOSING)
            elif _has_quorum(node):
                respond(replies.refused("the Raft group has a quorum", "it needs no recovery", again=False))
            elif operation[0] == Op.LEAVE:
                # The reply goes first, because the restart closes the connection. The command checks the outcome.
                respond(replies.OK)
                self._leave(b"", self._directory.storage.meta.cluster_id)
            else:
                await self._recover(respond, *operation[1:])

    async def _recover(self, respond: Responder, longest_ms: int, empty: bool, earlier: bytes, dry_run: bool) -> None:
        me = self._owner.report()
        as_expected = not me.has_data if empty else me.best_log
        if not (as_expected and (dry_run or (me.left and self._directory.is_placed))):
            respond(replies.refused(f"the replica at {me.address} has changed meanwhile", "try again", again=True))
            return
        try:
            read = self._reader(me, empty)
            new = await self._in_thread(lambda: new_group_state(read(), [me.address], longest_ms))
            changes = {} if dry_run else await self._save_state(new)
        except (CoordinationError, OSError) as error:
            respond(replies.refused(f"the replica at {me.address} cannot be recovered: {error}", "", again=False))
            return
        respond(replies.encode(Status.OK, new.cluster_id, new.wait_ms))
        if not dry_run:
            logger.warning("replica.recovered node=%s cluster_id=%s empty=%s", me.address, new.cluster_id.hex(), empty)
            self._owner.update(**changes, predecessors=split_ids(earlier), inherited=())

    # Bootstrapping the new group, whose only member is this replica. It then adds the others as voters.

    def _reader(self, me: Report, empty: bool) -> Callable[[], Backup]:
        """Return a function for another thread that gives the replica's state, positioned after its whole log."""
        env = self._env
        storage = self._directory.storage
        directory = self._config.directory
        entries = storage.journal[:]
        applied = None
        is_current = me.has_data or me.has_partial_log
        if is_current and not me.passive and (node := self._owner.node) is not None:
            # A running node does not keep all the entries that it has applied in memory.
            index = node.raft.status().applied_index
            applied = (index, 0, encode_snapshot(index, 0, (), node.server.table.snapshot())[:])

        def read() -> Backup:
            if empty:
                # No write is known to have survived, so the loss reaches back to the beginning.
                backup = Backup(env.entropy(ID_BYTES), 0, me.address, 0, 0, (), LeaseTable().snapshot())
            else:
                data = (
                    StoppedNodeData(storage.meta.state, entries, applied or storage.snapshots.latest())
                    if is_current
                    else read_set_aside(storage, directory)
                )
                backup = directories.survivor_of(env, data, directory, me.address).backup
            last = max(backup.index, me.position[1], storage.snapshots.index)
            return replace(backup, index=last + 1, term=max(backup.term, storage.meta.term) + 1)

        return read

    async def _in_thread(self, work: Callable[[], T]) -> T:
        results: list[T] = []
        await completed(partial(self._env.on_work_thread, lambda: results.append(work())))
        return results[0]

    async def _save_state(self, new: NewGroupState) -> dict[str, Any]:
        """Save a snapshot that supersedes the whole log, and return the changes of the meta file that must follow.

        The replica counts as having left until then, so after a crash in between this can simply be repeated.
        """
        storage = self._directory.storage
        (address,) = new.members
        voters = storage.meta.voters or self._owner.report().wanted_voters
        storage.meta.save(term=new.term, voted_for=None)
        content = encode_snapshot(new.index, new.term, new.members, new.state, voters)
        await completed(partial(storage.snapshots.save, new.index, new.term, content))
        return {
            "data_state": "active", "joined": True, "formed": {address: storage.meta.incarnation}, "member_since": 0,
            "voters": voters, "cluster_id": new.cluster_id, "address": address if voters else "",
            "candidacy": b"", "successor": b"",
        }  # fmt: skip


def _has_quorum(node: Node) -> bool:
    return node.server.status().has_quorum and node.raft.leader is not None

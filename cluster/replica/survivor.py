"""A replica's side of ``tenure recover --connect``: leaving the old group, and founding the new one."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

from tenure.cluster._table import LeaseTable
from tenure.cluster.platform.ports import Connection
from tenure.cluster.platform.wakeup import completed
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.raft.formats import encode_snapshot
from tenure.cluster.recovery import directories
from tenure.cluster.recovery.backup import ID_BYTES, Backup, NewGroupState, new_group_state
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.replica import Replica
from tenure.cluster.server import replies
from tenure.cluster.server.context import Responder
from tenure.cluster.storage.meta import split_ids
from tenure.cluster.storage.offline import StoppedNodeData
from tenure.core.errors import CoordinationError
from tenure.core.runtime import logs

logger = logs.Logger(__name__)


def serve_recovery(replica: Replica, node: Node) -> None:
    """Let a replica's node answer LEAVE and RECOVER."""
    recovering = asyncio.Lock()

    async def answer(operation: list[Any], respond: Responder) -> None:
        async with recovering:
            if replica.node is not node:
                respond(replies.CLOSING)
            elif node.server.status().has_quorum and node.raft.leader is not None:
                respond(replies.refused("the Raft group has a quorum", "it needs no recovery", again=False))
            elif operation[0] == Op.LEAVE:
                _leave(replica, respond)
            else:
                await _found(replica, respond, *operation[1:])

    def handle(connection: Connection, operation: list[Any], respond: Responder) -> None:
        if connection.hello.role == "admin":
            replica.spawn(answer(operation, respond), "tenure-recover")
        else:
            respond(replies.bad_request("recovering a Raft group requires the admin role"))

    node.server.handlers[Op.LEAVE] = node.server.handlers[Op.RECOVER] = handle


def _leave(replica: Replica, respond: Responder) -> None:
    logger.warning("replica.left_group node=%s cluster_id=%s", replica.address, replica.meta.cluster_id.hex())
    # The reply goes first, because the restart closes the connection. The command checks the outcome by itself.
    respond(replies.OK)
    replica.update(standing="left")


async def _found(replica: Replica, respond: Responder, longest_ms: int, empty: bool, predecessors: bytes) -> None:
    """Make this replica the only member of a new group, which then adds the other replicas as voters.

    The new state is saved as a snapshot that supersedes the whole log. The replica counts as having left until the meta
    file follows, so after a crash in between the command can simply be repeated.
    """
    meta, storage = replica.meta, replica.storage
    if meta.standing != "left" or empty == replica.has_data or not replica.is_placed:
        respond(replies.refused(f"the replica at {replica.address} has changed meanwhile", "try again", again=True))
        return
    voters = meta.voters or (replica.config.voters if replica.config.discover is not None else 0)
    built: list[NewGroupState] = []
    try:
        await completed(partial(replica.env.on_work_thread, lambda: built.append(_new_state(replica, longest_ms))))
        (new,) = built
        meta.save(term=new.term, voted_for=None)
        content = encode_snapshot(new.index, new.term, new.members, new.state, voters)
        await completed(partial(storage.snapshots.save, new.index, new.term, content))
    except (CoordinationError, OSError) as error:
        respond(replies.refused(f"the replica at {replica.address} cannot be recovered: {error}", "", again=False))
        return
    logger.warning("replica.recovered node=%s cluster_id=%s empty=%s", replica.address, new.cluster_id.hex(), empty)
    respond(replies.encode(Status.OK, new.cluster_id))
    replica.founders = ()
    replica.update(
        standing="active", joined=True, formed={replica.address: meta.incarnation}, member_since=0, voters=voters,
        cluster_id=new.cluster_id, predecessors=split_ids(predecessors), address=replica.address if voters else "",
    )  # fmt: skip


def _new_state(replica: Replica, longest_ms: int) -> NewGroupState:
    """Build the new group's first state. The replica is passive, so nothing else touches its storage."""
    env, storage, address = replica.env, replica.storage, replica.address
    if replica.has_data:
        data = StoppedNodeData(storage.meta.state, storage.journal[:], storage.snapshots.latest())
        backup = directories.survivor_of(env, data, replica.config.directory, address).backup
    else:
        # No write is known to have survived, so the loss reaches back to the beginning.
        backup = Backup(env.entropy(ID_BYTES), 0, address, 0, 0, (), LeaseTable().snapshot())
    index = max(backup.index, replica.report().position[1], storage.snapshots.index) + 1
    return new_group_state(replace(backup, index=index, term=storage.meta.term + 1), [address], longest_ms)

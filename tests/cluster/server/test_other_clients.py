"""A client without the admin role cannot release, extend or take over another client's lease."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import tenure
import tenure.strategic
from tenure._connect_raft import raft_of
from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.operations import ARGUMENTS, LOGGED
from tenure.core.backend import Write
from tenure.core.index import Position
from tests.cluster.server.support import NAME, Client, acquisition, run_on_node

pytestmark = pytest.mark.shows("J6")

HOLDER, OTHER = b"H" * 16, b"O" * 16
QUERIES: list[list[Any]] = [
    [Op.STATE, NAME, True],
    [Op.LEASES, b"", b"", 0, 10],
    [Op.STATUS],
    [Op.MEMBERS],
    [Op.REPLICAS],
    [Op.RECORD_GET, NAME],
    [Op.RECORDS, b"", b"", 10],
    [Op.RECORD_WATCH, OTHER, b"", 0],
    [Op.TAKE, [[b"list", [[b"q", 0]], 0, 1, True]]],
    [Op.INDEXED, b"", b"", 0, b"", 10],
    [Op.QUEUES, b"", b""],
    [Op.WATCH, OTHER, b"", 0, True],
    [Op.EVENTS, b"", 0, True],
    [Op.WAIT, 0, [int(Op.ACQUIRE), OTHER, NAME, 1_000, 1, 0, 0, b"", b""]],
    [Op.BACKUP, b"", 0],
]
NO_DATA_REPLIES = {
    Op.PING,
    Op.CANCEL,
    Op.TRANSFER,
    Op.MEMBER_ADD,
    Op.MEMBER_REMOVE,
    Op.REVOKE_TOKEN,
    Op.RESIZE,
    Op.LEAVE,
    # These two reply only to the peer secret and the admin secret, and say nothing about leases.
    Op.OFFER,
    Op.RECOVER,
}


def test_no_reply_leaks_acquisition_id_of_another_client() -> None:
    """With the id, a client could release the holder's lease."""
    assert {query[0] for query in QUERIES} | NO_DATA_REPLIES == set(ARGUMENTS) - LOGGED, (
        "add the new request type to QUERIES or to NO_DATA_REPLIES"
    )
    with tenure.local() as holder:
        lease = holder.acquire("job", auto_extend=True)
        assert lease is not None
        holder.records.put("job", b"value", lease=lease)
        backend = raft_of(holder)
        backend.run(backend.write_record(Write(b"job/run", b"", None, None, position=Position("q", 0)), 5.0))
        dispatcher: Any = backend.dispatcher

        async def run_queries() -> bytes:
            other = await Client(dispatcher.link._connector.node, OTHER).open()
            return pack([await other.answer(other.ask([int(code), *arguments])) for code, *arguments in QUERIES])

        seen = asyncio.run_coroutine_threadsafe(run_queries(), dispatcher._env._loop).result(10)
        assert b"value" in seen
        assert lease._state.acq_id not in seen


def uses_of(session: int, acq_id: bytes) -> dict[str, list[Any]]:
    grant = [60_000, 1, 0, session, b"", b""]
    return {
        "renew": [int(Op.SESSION_RENEW), session],
        "acquire": [int(Op.ACQUIRE), acq_id, b"a", *grant],
        "acquire all": [int(Op.ACQUIRE_ALL), acq_id, [b"b", b"c"], *grant],
        "wait": [int(Op.WAIT), 1_000, [int(Op.ACQUIRE), acq_id, b"d", *grant]],
    }


@pytest.mark.parametrize("use", uses_of(0, b""))
def test_only_owner_can_renew_session(use: str) -> None:
    """Session ids are visible in listings, and every grant under a session renews it, so grants must be checked too."""

    async def scenario(node: LocalNode) -> None:
        holder, other = await Client(node, HOLDER).open(), await Client(node, OTHER).open()
        _, session, _ = await holder.answer(holder.ask([int(Op.SESSION_OPEN), 60_000, b""]))
        _, own, _ = await other.answer(other.ask([int(Op.SESSION_OPEN), 60_000, b""]))
        assert (await other.answer(other.ask(uses_of(own, OTHER)["renew"])))[0] == Status.OK
        assert await other.answer(other.ask(uses_of(session, OTHER)[use])) == [
            Status.BAD_REQUEST,
            "this session belongs to another client",
        ]
        reconnected = await Client(node, HOLDER).open()
        answer = await reconnected.answer(reconnected.ask(uses_of(session, HOLDER)[use]))
        assert answer[0] == Status.OK

    run_on_node(scenario)


def test_token_lets_another_client_write_a_record_but_not_end_or_extend_the_lease() -> None:
    async def scenario(node: LocalNode) -> None:
        holder, other = await Client(node, HOLDER).open(), await Client(node, OTHER).open()
        token = (await holder.answer(holder.acquire(HOLDER)))[1]
        for operation in ([Op.EXTEND, OTHER, NAME, token, 60_000], [Op.RELEASE, OTHER, NAME, token, 1]):
            assert (await other.answer(other.ask(operation)))[0] == Status.NOT_HELD
        await other.answer(other.ask([Op.ABANDON, OTHER, NAME]))
        assert (await holder.answer(holder.ask([Op.CHECK, HOLDER, NAME, token])))[0] == Status.OK
        for shown, status in ((token + 1, Status.FENCED), (token, Status.OK)):
            write = [Op.RECORD_PUT, b"%016d" % status, b"key", b"value", NAME, shown, None, None]
            assert (await other.answer(other.ask(write)))[0] == status

    run_on_node(scenario)


@pytest.mark.parametrize("place", range(3))
def test_revoking_token_spares_next_holder_in_same_batch(place: int) -> None:
    async def scenario(node: LocalNode) -> None:
        admin = await Client(node, HOLDER, "admin").open()
        token, successor = (await admin.answer(admin.acquire(HOLDER)))[1], HOLDER[:-1] + b"2"
        operations = [[int(Op.RELEASE), HOLDER, NAME, token, 1], acquisition(successor)]
        operations.insert(place, revocation := [int(Op.REVOKE_TOKEN), NAME, token, True])
        for rid in [admin.ask(operation) for operation in operations]:
            await admin.answer(rid)
        assert (await admin.answer(admin.ask([int(Op.CHECK), successor, NAME, token + 1])))[0] == Status.OK
        assert await admin.answer(admin.ask(revocation)) == [Status.OK, 0]
        other = await Client(node, OTHER).open()
        assert (await other.answer(other.ask([int(Op.REVOKE_TOKEN), NAME, token + 1, True])))[0] == Status.REFUSED

    run_on_node(scenario)

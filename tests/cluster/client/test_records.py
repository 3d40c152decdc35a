"""Checks that a record write is applied once or reported as indeterminate, despite lost replies and failovers."""

from __future__ import annotations

import asyncio

import pytest

from tenure.cluster.client.watches.record_watch import RecordListing, RecordPage
from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.errors import FencedError, Indeterminate, ProtocolError, Unavailable, VersionConflictError
from tests.cluster.client.fake_cluster import LOST_REPLY, LOST_REQUEST, SEVERED_AFTER, SEVERED_BEFORE, Fate
from tests.cluster.client.support import World, outcome_of, simulate


@pytest.mark.parametrize("fate", [SEVERED_AFTER, SEVERED_BEFORE, Fate(answer=[int(Status.UNSURE)])])
@pytest.mark.shows("C6", "E6")
def test_write_is_retried_with_same_id_after_lost_reply(fate: Fate) -> None:
    async def scenario(world: World) -> None:
        records = world.aio.records
        known = (await records.put("other", b"")).version
        world.cluster.once(Op.RECORD_PUT, fate)
        written = await records.put("key", b"value", expected_version=0)
        assert await records.get("key") == written
        first, second = world.cluster.of(Op.RECORD_PUT)[1:]
        assert first.op[:-1] == second.op[:-1]
        # The retry includes the highest version that the client knew before the first attempt.
        assert (first.op[-1], second.op[-1]) == (None, known)

    simulate(scenario)


def test_a_write_after_a_temporary_refusal_is_not_marked_as_a_retry() -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.RECORD_PUT, Fate(answer=[int(Status.OVERLOADED), "RECORD_WRITES_QUEUED_MAX_BYTES"]))
        await world.aio.records.put("key", b"value")
        assert [request.op[-1] for request in world.cluster.of(Op.RECORD_PUT)] == [None, None]

    simulate(scenario)


@pytest.mark.shows("C6")
def test_a_retry_does_not_overwrite_a_newer_write() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        world.cluster.once(Op.RECORD_PUT, Fate(replied=False))
        writing = asyncio.ensure_future(world.aio.records.put("key", b"first"))
        await world.until(lambda: world.cluster.of(Op.RECORD_PUT))
        second = await other.aio.records.put("key", b"second")
        for conn in [conn for conn in world.cluster.conns if conn.hello.node_id == "me"]:
            conn.sever()
        first = await writing
        assert first.version < second.version
        assert await world.aio.records.get("key") == second
        await other.aio.close()

    simulate(scenario)


@pytest.mark.shows("C6")
def test_a_retried_deletion_does_not_delete_a_newer_record() -> None:
    async def scenario(world: World) -> None:
        records = world.aio.records
        await records.put("key", b"value")
        world.cluster.once(Op.RECORD_DELETE, SEVERED_AFTER)
        assert await records.delete("key") is True
        assert await records.delete("key") is False

    simulate(scenario)


@pytest.mark.shows("E6")
def test_a_write_without_a_reply_is_indeterminate_or_unavailable() -> None:
    async def scenario(world: World) -> None:
        records = world.aio.records
        await records.put("key", b"")
        world.cluster.always(Op.RECORD_PUT, LOST_REPLY)
        with pytest.raises(
            Indeterminate, match=r"put 'key': .*may or may not have been applied.*read the record"
        ) as unknown:
            await records.put("key", b"maybe", timeout=0.5)
        assert unknown.value.applied == "unknown"
        world.cluster.rules.clear()
        world.cluster.kill("n1:1")
        await world.advance(0.1)
        with pytest.raises(Unavailable, match="put 'key'") as refused:
            await records.put("key", b"never", timeout=0.5)
        assert refused.value.applied == "no"
        world.cluster.lead("n2:1")
        found = await records.get("key")
        assert found is not None
        assert found.value == b"maybe"

    simulate(scenario)


@pytest.mark.shows("I10")
def test_a_retry_that_the_cluster_may_have_forgotten_is_indeterminate() -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.RECORD_PUT, SEVERED_AFTER)
        world.cluster.rules.append(
            lambda request: Fate(answer=[int(Status.FORGOTTEN)]) if request.op[-1] == 0 else None
        )
        with pytest.raises(Indeterminate, match="too many writes since then to remember it"):
            await world.aio.records.put("key", b"value")

    simulate(scenario)


@pytest.mark.shows("I10")
def test_retry_includes_highest_known_version() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job")
        assert lease is not None
        world.cluster.once(Op.RECORD_PUT, SEVERED_AFTER)
        first = await world.aio.records.put("key", b"", lease=lease)
        assert world.cluster.of(Op.RECORD_PUT)[-1].op[-1] == lease.token
        reader = world.another()
        assert await reader.aio.records.get("key") == first
        world.cluster.once(Op.RECORD_PUT, SEVERED_AFTER)
        await reader.aio.records.put("other", b"")
        assert world.cluster.of(Op.RECORD_PUT)[-1].op[-1] == first.version
        await reader.aio.close()
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("I10")
def test_fenced_and_conflicting_writes_have_their_own_errors() -> None:
    async def scenario(world: World) -> None:
        records = world.aio.records
        lease = await world.aio.acquire("job")
        assert lease is not None
        mine = await records.put("key", b"", lease=lease)
        with pytest.raises(
            FencedError, match="bound to the lease name 'job', but the write was made without a lease"
        ) as fenced:
            await records.put("key", b"")
        assert (fenced.value.applied, fenced.value.retryable) == ("no", False)
        with pytest.raises(VersionConflictError, match=f"it has version {mine.version}"):
            await records.delete("key", lease=lease, expected_version=mine.version + 1)
        await lease.release()
        with pytest.raises(FencedError, match=f"token {lease.token} is no longer valid for 'job'"):
            await records.delete("key", lease=lease)

    simulate(scenario)


@pytest.mark.parametrize("limit", ["RECORDS_MAX", "RECORDS_MAX_BYTES"])
def test_an_error_names_the_limit_that_is_reached(limit: str) -> None:
    async def scenario(world: World) -> None:
        code = {"RECORDS_MAX": 5, "RECORDS_MAX_BYTES": 6}[limit]
        world.cluster.once(Op.RECORD_PUT, Fate(answer=[int(Status.LIMIT), code]))
        with pytest.raises(Unavailable, match=f"has reached its limit {limit}$|has reached its limit {limit}\\b"):
            await world.aio.records.put("key", b"")

    simulate(scenario)


@pytest.mark.parametrize("answer", [[0], [0, "x"], [0, 1, -1], [9], [9, "job"], [10], [12]])
def test_a_malformed_reply_to_a_write_is_a_protocol_error(answer: list[object]) -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.RECORD_PUT, Fate(answer=answer))
        assert isinstance(await outcome_of(world.aio.records.put("key", b"")), ProtocolError)

    simulate(scenario)


@pytest.mark.parametrize("answer", [[0], [0, 1, 2], [0, 1, 2, 0, "text", b""], [0, 1, "x", 0, b"", b""]])
def test_a_malformed_record_is_a_protocol_error(answer: list[object]) -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.RECORD_GET, Fate(answer=answer))
        assert isinstance(await outcome_of(world.aio.records.get("key")), ProtocolError)

    simulate(scenario)


def test_read_is_retried_and_never_indeterminate() -> None:
    async def scenario(world: World) -> None:
        records = world.aio.records
        await records.put("key", b"value")
        world.cluster.once(Op.RECORD_GET, SEVERED_BEFORE)
        found = await records.get("key")
        assert found is not None
        world.cluster.always(Op.RECORD_GET, LOST_REQUEST)
        assert isinstance(await outcome_of(records.get("key", timeout=0.3)), Unavailable)

    simulate(scenario)


@pytest.mark.shows("C4")
def test_a_cancelled_write_leaves_nothing_behind() -> None:
    async def scenario(world: World) -> None:
        await world.aio.records.get("key")
        world.cluster.once(Op.RECORD_PUT, LOST_REQUEST)
        writing = asyncio.ensure_future(world.aio.records.put("key", b""))
        await world.advance(0.05)
        writing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing

    simulate(scenario)


def test_restarted_listing_forgets_records_that_were_deleted_meanwhile() -> None:
    listing = RecordListing(b"")
    for key, cursor, epoch in ((b"deleted", b"deleted", 1), (b"kept", None, 2), (b"kept", None, 2)):
        listing.take(RecordPage([Status.OK, 9, [[key, b"", 1, 0, b""]], cursor, epoch]))
    assert (listing.done, listing.keys) == (True, {"kept"})

"""Tests which operations the request queue accepts, the order of its batches, and dropping connections."""

from __future__ import annotations

import struct

import msgpack
import pytest

from tenure.cluster._wire import Batch, RequestQueue
from tests.ext.wire.frames import EPOCH, ID, acquire, payload, release, renew, request
from tests.ext.wire.support import new_queue, reader_of

SLOW = msgpack.packb([2, ID, [b"a", b"b"]])


def seal(queue: RequestQueue, stamp_ms: int = 0) -> Batch:
    sealed = queue.seal(stamp_ms)
    assert sealed is not None
    return sealed


def operations(sealed: Batch) -> list[list[object]]:
    unpacker = msgpack.Unpacker()
    unpacker.feed(sealed.batch[24:])
    return list(unpacker)


def test_the_header_says_level_count_epoch_and_stamp() -> None:
    queue = RequestQueue(3, 10, 1000, 10)
    queue.epoch = 2**40
    reader_of(queue).feed(request(1, renew(), epoch=2**40) + request(2, renew(), epoch=2**40))
    sealed = seal(queue, 123_456_789_012)
    assert struct.unpack_from("<BBHIQq", sealed.batch) == (3, 0, 0, 2, 2**40, 123_456_789_012)
    assert sealed.count == 2


def test_an_empty_queue_seals_to_none() -> None:
    queue = new_queue()
    assert queue.seal(0) is None
    assert queue.take_all() is None


def test_batches_keep_the_order_and_both_limits() -> None:
    queue = new_queue(max_ops=3, max_bytes=24 + 2 * len(msgpack.packb(renew())))
    reader_of(queue).feed(b"".join(request(i, renew(i)) for i in range(1, 6)))
    assert [operations(seal(queue)) for _ in range(3)] == [[renew(1), renew(2)], [renew(3), renew(4)], [renew(5)]]
    queue = new_queue(max_ops=3)
    reader_of(queue).feed(b"".join(request(i, renew(i)) for i in range(1, 6)))
    assert [seal(queue).count, seal(queue).count, queue.seal(0)] == [3, 2, None]


def test_oversized_operation_gets_its_own_batch() -> None:
    queue = new_queue(max_bytes=40)
    reader_of(queue).feed(request(1, renew()) + request(2, acquire(metadata=b"m" * 100)) + request(3, renew()))
    assert [seal(queue).count for _ in range(3)] == [1, 1, 1]
    assert queue.seal(0) is None


@pytest.mark.parametrize(("mine", "theirs"), [(7, 8), (7, 6), (7, 0), (0, 0), (0, 7)])
def test_request_from_other_epoch_is_not_queued(mine: int, theirs: int) -> None:
    queue = RequestQueue(1, 10, 1000, 10)
    queue.epoch = mine
    assert reader_of(queue).feed(request(1, renew(), epoch=theirs)) == [payload(1, renew(), epoch=theirs)]
    assert queue.queued == 0


def test_epoch_cannot_change_with_stale_requests_queued() -> None:
    queue = new_queue()
    reader_of(queue).feed(request(1, renew()))
    queue.epoch = 0
    with pytest.raises(RuntimeError, match="take_all"):
        queue.epoch = EPOCH + 1
    assert queue.epoch == 0
    assert queue.take_all() is not None
    queue.epoch = EPOCH + 1
    assert reader_of(queue).feed(request(2, renew(), epoch=EPOCH + 1)) == []


def test_internal_operations_can_be_queued_before_epoch() -> None:
    queue = RequestQueue(1, 10, 1000, 10)
    queue.add(SLOW, 1)
    queue.epoch = EPOCH
    assert seal(queue).count == 1


def test_acquire_and_release_of_a_name_with_waiters_are_diverted() -> None:
    queue = new_queue()
    queue.waited.add(b"job")
    reader = reader_of(queue)
    mixed = [
        acquire(b"job"),
        acquire(b"job2"),
        release(b"job"),
        release(b"job2"),
        [6, ID, b"job"],
        [13, ID, b"job", 1],
        [3, ID, b"job", 1, 1000],
    ]
    diverted = reader.feed(b"".join(request(i, op) for i, op in enumerate(mixed, 1)))
    assert diverted == [payload(1, acquire(b"job")), payload(3, release(b"job"))]
    assert queue.queued == 5
    queue.waited.discard(b"job")
    assert reader.feed(request(9, acquire(b"job"))) == []


def test_full_queue_rejects_acquisitions_before_renewals() -> None:
    queue = new_queue(queue_max=3)
    reader = reader_of(queue)
    assert reader.feed(request(1, renew()) + request(2, acquire()) + request(3, acquire())) == []
    assert not queue.takes(True)
    assert queue.takes(False)
    assert reader.feed(request(4, acquire())) == [payload(4, acquire())]
    keeping = [renew(), release(), [3, ID, b"job", 1, 1000]]
    assert reader.feed(b"".join(request(6 + i, op) for i, op in enumerate(keeping))) == []
    assert queue.queued == 6
    assert not queue.takes(False)
    assert reader.feed(request(9, renew())) == [payload(9, renew())]
    queue.add(SLOW, 1)
    assert queue.queued == 7
    seal(queue)
    assert reader.feed(request(10, acquire())) == []


def test_the_queues_bytes_are_bounded_too() -> None:
    queue = new_queue(queue_max=40, max_bytes=100)
    reader = reader_of(queue)
    big = acquire(metadata=b"m" * 4000)
    diverted = reader.feed(b"".join(request(rid, big) for rid in range(1, 11)))
    # The limit of 40 * 256 bytes admits three requests, because a request is accepted if any room is left.
    assert len(diverted) == 7
    assert reader.feed(request(11, renew())) == []


def test_drop_forgets_one_connections_operations_only() -> None:
    queue = new_queue()
    one, two = reader_of(queue, 1), reader_of(queue, 2)
    for rid in range(1, 5):
        one.feed(request(rid, renew(100 + rid)))
        two.feed(request(rid, renew(200 + rid)))
    queue.add(SLOW, 1)
    assert queue.drop(1) == 4
    assert queue.drop(1) == 0
    assert queue.drop(99) == 0
    assert queue.queued == 5
    sealed = seal(queue)
    assert operations(sealed)[:4] == [renew(200 + rid) for rid in range(1, 5)]
    frames, slow = sealed.route(b"\x91\x00" * 5)
    assert [conn for conn, _ in frames] == [2]
    assert slow == [(1, b"\x91\x00")]
    assert queue.drop(2) == 0


def test_drop_reaches_what_is_left_after_a_partial_seal() -> None:
    queue = new_queue(max_ops=3)
    reader_of(queue, 1).feed(b"".join(request(rid, renew()) for rid in range(1, 6)))
    seal(queue)
    assert queue.drop(1) == 2
    assert queue.seal(0) is None
    assert queue.queued == 0


def test_connection_can_queue_again_after_drop() -> None:
    queue = new_queue()
    reader = reader_of(queue, 1)
    reader.feed(request(1, renew()))
    assert queue.drop(1) == 1
    reader.feed(request(2, renew()))
    assert queue.queued == 1
    assert queue.drop(1) == 1
    assert queue.take_all() is None


def test_take_all_takes_everything_and_cannot_be_proposed() -> None:
    queue = new_queue(max_ops=2)
    reader_of(queue, 5).feed(b"".join(request(rid, renew()) for rid in range(1, 6)))
    queue.add(SLOW, 9)
    everything = queue.take_all()
    assert everything is not None
    assert (everything.count, everything.batch, queue.queued) == (6, b"", 0)
    frames, slow = everything.refuse(b"\x91\x24")
    assert [conn for conn, _ in frames] == [5]
    assert slow == [(9, b"\x91\x24")]


@pytest.mark.parametrize(
    "operation",
    [b"", b"\x91", b"\x91\x0a\x00", b"\x0a", b"\x80", b"\x91\xc1", b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"],
)
def test_add_rejects_malformed_operation(operation: bytes) -> None:
    queue = new_queue()
    with pytest.raises(ValueError, match="exactly one msgpack array"):
        queue.add(operation, 1)
    assert queue.queued == 0


@pytest.mark.parametrize("ticket", [0, -1])
def test_tickets_are_positive(ticket: int) -> None:
    with pytest.raises(ValueError, match="must be positive"):
        new_queue().add(SLOW, ticket)


@pytest.mark.parametrize(
    "arguments",
    [(0, 1, 1, 1), (256, 1, 1, 1), (1, 0, 1, 1), (1, 1, 0, 1), (1, 1, 1, 0), (1, 2**31, 1, 1), (1, 1, 1, 2**31)],
)
def test_queue_limits_are_validated(arguments: tuple[int, int, int, int]) -> None:
    with pytest.raises(ValueError, match="max_ops"):
        RequestQueue(*arguments)


def test_a_long_overload_keeps_order_and_loses_nothing() -> None:
    """The queue never becomes empty, so it has to move its contents within its buffer many times."""
    queue = new_queue(max_ops=64, queue_max=1000)
    reader = reader_of(queue)
    sent = 0
    seen: list[object] = []
    for _ in range(200):
        reader.feed(b"".join(request(sent + i, renew(sent + i)) for i in range(1, 66)))
        sent += 65
        seen += [op[1] for op in operations(seal(queue))]
    while queue.queued:
        seen += [op[1] for op in operations(seal(queue))]
    assert seen == list(range(1, sent + 1))


def test_drop_finds_its_operations_after_the_queue_has_moved() -> None:
    queue = new_queue(max_ops=64, queue_max=10_000)
    one, two = reader_of(queue, 1), reader_of(queue, 2)
    sent: list[list[object]] = []
    for _ in range(300):
        one.feed(b"".join(request(rid, renew(1)) for rid in range(1, 34)))
        two.feed(b"".join(request(rid, renew(2)) for rid in range(1, 34)))
        sent += [renew(1)] * 33 + [renew(2)] * 33
        sent = sent[seal(queue).count :]
    assert queue.queued == len(sent)
    assert queue.drop(1) == sent.count(renew(1))
    rest = []
    while (sealed := queue.seal(0)) is not None:
        rest += operations(sealed)
    assert rest == [renew(2)] * sent.count(renew(2))

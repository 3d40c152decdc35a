"""Tests splitting a byte stream into frames: chunk boundaries, size limits and malicious input."""

from __future__ import annotations

import resource
import sys
import tracemalloc
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tenure.cluster._wire import FrameReader, RequestQueue, WireError
from tenure.cluster.protocol.limits import FRAME_MAX_BYTES
from tenure.core.limits import (
    LEASE_MAX_MS,
    LEASE_MIN_MS,
    MAX_LEADERS_MAX,
    METADATA_MAX_BYTES,
    NAME_MAX_BYTES,
    NODE_ID_MAX_BYTES,
)
from tenure.core.values import Outcome
from tests.ext.wire.frames import EPOCH, ID, Operation, acquire, cut, frame, payload, release, renew, request


def new_queue(queue_max: int = 1000) -> RequestQueue:
    queue = RequestQueue(1, 1000, 1 << 20, queue_max)
    queue.epoch = EPOCH
    return queue


def sealed_operations(queue: RequestQueue) -> bytes:
    sealed = queue.seal(0)
    return sealed.batch[24:] if sealed is not None else b""


def taken(operation: Any) -> bool:
    """Return whether the fast path accepts an operation, and check that its bytes are unchanged either way."""
    queue = new_queue()
    diverted = FrameReader(queue, 1, FRAME_MAX_BYTES).feed(request(1, operation))
    if diverted:
        assert diverted == [payload(1, operation)]
        assert queue.queued == 0
        return False
    assert sealed_operations(queue) == msgpack.packb(operation)
    return True


MIXED = [
    acquire(),
    [64],
    renew(),
    [2, ID, [b"a"], 1000],
    release(),
    [68, 100, acquire()],
    [6, ID, b"job"],
    [13, ID, b"job", 9],
]


def test_stream_split_at_any_offset_nothing_lost() -> None:
    stream = b"".join(request(rid, operation) for rid, operation in enumerate(MIXED, 1))
    hot = b"".join(msgpack.packb(op) for op in MIXED if op[0] in (1, 4, 5, 6, 13))
    slow = [payload(rid, op) for rid, op in enumerate(MIXED, 1) if op[0] not in (1, 4, 5, 6, 13)]
    for place in range(len(stream) + 1):
        queue = new_queue()
        reader = FrameReader(queue, 1, FRAME_MAX_BYTES)
        assert [p for piece in cut(stream, [place]) for p in reader.feed(piece)] == slow
        assert sealed_operations(queue) == hot


def test_stream_fed_byte_by_byte_nothing_lost() -> None:
    stream = b"".join(request(rid, operation) for rid, operation in enumerate(MIXED, 1))
    queue = new_queue()
    reader = FrameReader(queue, 1, FRAME_MAX_BYTES)
    diverted = [p for i in range(len(stream)) for p in reader.feed(stream[i : i + 1])]
    assert len(diverted) == 3
    assert queue.queued == 5


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (acquire(b"a" * NAME_MAX_BYTES), acquire(b"a" * (NAME_MAX_BYTES + 1))),
        (acquire(b"a"), acquire(b"")),
        (acquire(b"9a_-:./Z"), acquire(b"_a")),
        (acquire(b"a.b"), acquire(b"a b")),
        (acquire(b"a/b"), acquire(b"a\x00")),
        (acquire(b"a:b"), acquire(b"a\xc3\xa9")),
        (acquire(), acquire(acq_id=ID + b"x")),
        (acquire(), acquire(acq_id=ID[:15])),
        (acquire(), acquire(acq_id="0123456789abcdef")),
        (acquire(lease_ms=LEASE_MIN_MS), acquire(lease_ms=LEASE_MIN_MS - 1)),
        (acquire(lease_ms=LEASE_MAX_MS), acquire(lease_ms=LEASE_MAX_MS + 1)),
        (acquire(), acquire(lease_ms=-1)),
        (acquire(), acquire(lease_ms=60_000.0)),
        (acquire(max_leaders=MAX_LEADERS_MAX), acquire(max_leaders=MAX_LEADERS_MAX + 1)),
        (acquire(max_leaders=1), acquire(max_leaders=0)),
        (acquire(max_leaders=1), acquire(max_leaders=True)),
        (acquire(min_ms=60_000), acquire(min_ms=60_001)),
        (acquire(session=2**64 - 1), acquire(session=-1)),
        (acquire(session=0), acquire(session=None)),
        (acquire(node_id=b"n" * NODE_ID_MAX_BYTES), acquire(node_id=b"n" * (NODE_ID_MAX_BYTES + 1))),
        (acquire(metadata=b"m" * METADATA_MAX_BYTES), acquire(metadata=b"m" * (METADATA_MAX_BYTES + 1))),
        (acquire(metadata=b""), acquire(metadata=None)),
        (acquire(), acquire()[:-1]),
        (acquire(), [*acquire(), 0]),
        ([3, ID, b"job", 2**64 - 1, LEASE_MIN_MS], [3, ID, b"job", -1, LEASE_MIN_MS]),
        ([3, ID, b"job", 1, LEASE_MAX_MS], [3, ID, b"job", 1, LEASE_MAX_MS + 1]),
        (renew(2**64 - 1), renew(-1)),
        (release(outcome=max(Outcome)), release(outcome=max(Outcome) + 1)),
        (release(outcome=0), release(outcome=-1)),
        ([6, ID, b"job"], [6, ID, b"job", 1]),
        ([13, ID, b"job", 1], [13, ID, b"job", b"1"]),
    ],
)
def test_fast_path_accepts_only_arguments_in_range(good: Operation, bad: Operation) -> None:
    assert taken(good)
    assert not taken(bad)


@pytest.mark.parametrize(
    "operation",
    [
        [2, ID, [b"a"], 60_000, 1, 0, 0, b"", b""],
        [7, b"job", None, False],
        [8],
        [9, 2],
        [10],
        [11, ID, 1],
        [12, LEASE_MIN_MS, b"n"],
        [64],
        [65, b"job", True],
        [14],
        [],
        1,
        None,
    ],
)
def test_other_operations_are_left_to_python(operation: Any) -> None:
    assert not taken(operation)


@pytest.mark.parametrize("rid", [0, -1, None, b"1", 2**64 - 1])
def test_a_request_id_is_a_positive_number(rid: Any) -> None:
    queue = new_queue()
    diverted = FrameReader(queue, 1, FRAME_MAX_BYTES).feed(frame(msgpack.packb([rid, EPOCH, renew()])))
    assert len(diverted) == (0 if rid == 2**64 - 1 else 1)


@pytest.mark.parametrize("extra", [b"\x00", b"\xc1", b"\x93"])
def test_request_with_trailing_bytes_is_left_to_python(extra: bytes) -> None:
    odd = payload(1, renew()) + extra
    assert FrameReader(new_queue(), 1, FRAME_MAX_BYTES).feed(frame(odd)) == [odd]


def test_parser_never_reads_past_truncated_frame() -> None:
    whole = payload(1, acquire(metadata=b"m" * 300))
    for size in range(1, len(whole)):
        queue = new_queue()
        # The missing bytes follow in the same buffer, so a parser that read past the frame would find them.
        rest = whole[size:]
        diverted = FrameReader(queue, 1, FRAME_MAX_BYTES).feed(frame(whole[:size]) + frame(rest))
        assert diverted == [whole[:size], rest]
        assert queue.queued == 0


def test_frame_size_limit_boundary() -> None:
    reader = FrameReader(new_queue(), 1, 10)
    assert reader.feed(frame(b"\xc4" + b"x" * 9)) == [b"\xc4" + b"x" * 9]
    with pytest.raises(WireError, match="11 bytes exceeds the limit of 10"):
        reader.feed(b"\x00\x00\x00\x0b")
    with pytest.raises(WireError, match="earlier"):
        reader.feed(frame(b"ok"))


@pytest.mark.parametrize("place", range(5))
def test_invalid_length_is_detected_at_any_split(place: int) -> None:
    for bad in (b"\x00\x00\x00\x00", b"\x00\x10\x00\x01", b"\xff\xff\xff\xff"):
        reader = FrameReader(new_queue(), 1, FRAME_MAX_BYTES)
        first, second = cut(bad + b"xyz", [place])
        if place < 4:
            assert reader.feed(first) == []
        with pytest.raises(WireError):
            reader.feed(second if place < 4 else first)


def test_hot_operations_before_a_bad_length_stay_queued_until_dropped() -> None:
    queue = new_queue()
    with pytest.raises(WireError):
        FrameReader(queue, 3, FRAME_MAX_BYTES).feed(request(1, renew()) + b"\x00\x00\x00\x00")
    assert queue.queued == 1
    assert queue.drop(3) == 1


def test_declared_length_allocates_no_memory() -> None:
    queue = new_queue()
    readers = [FrameReader(queue, i, FRAME_MAX_BYTES) for i in range(2000)]
    before = resident_bytes()
    for reader in readers:
        reader.feed(FRAME_MAX_BYTES.to_bytes(4, "big") + b"x" * 10)
    # If each reader had allocated the declared length, they would use 2 GB.
    assert resident_bytes() - before < 64 << 20


def resident_bytes() -> int:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def test_hot_operations_make_no_python_objects() -> None:
    queue = RequestQueue(1, 10_000, 1 << 20, 100_000)
    queue.epoch = EPOCH
    reader = FrameReader(queue, 1, FRAME_MAX_BYTES)
    stream = b"".join(request(rid, acquire()) for rid in range(1, 5001))
    reader.feed(stream)
    tracemalloc.start()
    try:
        reader.feed(stream)
        _, size = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert queue.queued == 10_000
    assert size < 1000


@given(data=st.binary(max_size=300), places=st.lists(st.integers(0, 300), max_size=5))
def test_garbage_is_left_to_python_or_raises_wire_error(data: bytes, places: list[int]) -> None:
    queue = new_queue()
    reader = FrameReader(queue, 1, 200)
    out = []
    try:
        for piece in cut(data, places):
            out += reader.feed(piece)
    except WireError:
        pass
    assert queue.queued == 0
    assert sum(len(p) + 4 for p in out) <= len(data)


@given(flips=st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), min_size=1, max_size=3))
def test_corrupted_request_is_passed_on_unchanged(flips: list[tuple[int, int]]) -> None:
    changed = bytearray(payload(1, acquire(metadata=b"m" * 40)))
    for place, value in flips:
        changed[place % len(changed)] = value
    queue = new_queue()
    diverted = FrameReader(queue, 1, FRAME_MAX_BYTES).feed(frame(bytes(changed)))
    if diverted:
        assert diverted == [bytes(changed)]
    else:
        operation = sealed_operations(queue)
        assert bytes(changed).endswith(operation)
        assert msgpack.unpackb(operation)[0] in (1, 3, 4, 5, 6, 13)


def test_feed_takes_bytes_only() -> None:
    reader = FrameReader(new_queue(), 1, FRAME_MAX_BYTES)
    for wrong in (None, bytearray(b"x"), "x", memoryview(b"x")):
        with pytest.raises(TypeError):
            reader.feed(wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize("frame_max", [0, -1, 2**31])
def test_frame_max_is_validated(frame_max: int) -> None:
    with pytest.raises(ValueError, match="frame_max"):
        FrameReader(new_queue(), 1, frame_max)

"""Journal corruption: after any bit flip, truncation or torn write, only data that was really written is loaded."""

from __future__ import annotations

import logging
import random
import zlib

import pytest

from tenure.cluster.storage import StorageDamaged, open_storage
from tenure.cluster.storage import journal_format as r
from tenure.cluster.storage.replay import Log, Segment, replay
from tenure.cluster.storage.segments import segment_name
from tests.cluster.storage.support import SEGMENT_BYTES, segments_of, written
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

pytestmark = pytest.mark.quick


def records_of(segments: list[Segment]) -> list[tuple[int, int, int]]:
    """Return the segment position, start offset and end offset of every record."""
    places = []
    for ordinal, segment in enumerate(segments):
        header, offset = r.Header.decode(segment.data), r.HEADER_BYTES
        while record := r.decode_record(header, segment.data, offset, len(segment.data)):
            places.append((ordinal, offset, offset + record.size))
            offset += record.size
    return places


def with_data(segments: list[Segment], ordinal: int, data: bytes) -> list[Segment]:
    return [*segments[:ordinal], Segment(segments[ordinal].name, data), *segments[ordinal + 1 :]]


def outcome(segments: list[Segment]) -> Log | StorageDamaged:
    try:
        return replay(segments)
    except StorageDamaged as error:
        return error


def flipped(data: bytes, offset: int, mask: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ mask]) + data[offset + 1 :]


def test_bit_flip_is_never_loaded_and_loses_no_earlier_group() -> None:
    drive, held = written(6)
    segments = segments_of(drive)
    assert len(segments) >= 3
    last, before_last_group = held[-1], held[-2]
    damaged = cut = harmless = 0
    for ordinal, segment in enumerate(segments):
        for offset in range(len(segment.data)):
            changed = with_data(segments, ordinal, flipped(segment.data, offset, 1 << offset % 8))
            log = outcome(changed)
            if isinstance(log, StorageDamaged):
                assert log.file == segment.name
                assert log.offset <= offset < log.offset + max(r.HEADER_BYTES, r.RECORD_BYTES + 60)
                damaged += 1
                continue
            assert log.entries == last[: len(log.entries)]
            assert len(log.entries) >= len(before_last_group)
            if log.cut is None:
                # The flip is in the unused space at the end of a full segment, which is never read.
                assert log.entries == last
                harmless += 1
            else:
                assert log.cut.ordinal == ordinal
                assert log.cut.offset <= offset
                cut += 1
    assert damaged > 0
    assert cut > 0
    assert harmless > 0


def test_bit_flip_after_clean_close_is_reported_with_location() -> None:
    drive, _ = written(6, close=True)
    segments = segments_of(drive)
    places = records_of(segments)
    for ordinal, start, end in places[:-1]:
        for offset in range(start, end):
            with pytest.raises(StorageDamaged) as caught:
                replay(with_data(segments, ordinal, flipped(segments[ordinal].data, offset, 0x10)))
            assert (caught.value.file, caught.value.offset) == (segments[ordinal].name, start)
            assert str(start) in str(caught.value)
            assert segments[ordinal].name in str(caught.value)
    # The last record is the seal, which marks the others as synced. Losing the seal itself loses no entry.
    ordinal, start, end = places[-1]
    whole = replay(segments)
    for offset in range(start, end):
        log = replay(with_data(segments, ordinal, flipped(segments[ordinal].data, offset, 0x10)))
        assert log.entries == whole.entries


def test_idle_journal_is_sealed_after_a_second() -> None:
    rng = random.Random(1)
    drive = SimDisk(rng)
    env = SteppedEnv(drive, rng)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=SEGMENT_BYTES)
    storage.journal.add(b"one", 1, 0)
    storage.journal.onOneSecondTimer()
    env.run()
    assert replay(segments_of(drive)).proven == 0
    storage.journal.onOneSecondTimer()
    env.run()
    (segment,) = segments_of(drive)
    start, end = records_of([segment])[0][1:]
    assert replay([segment]).proven == end - start
    with pytest.raises(StorageDamaged):
        replay([Segment(segment.name, flipped(segment.data, start + 20, 1))])
    size = len(records_of([segment]))
    for _ in range(3):
        storage.journal.onOneSecondTimer()
        env.run()
    assert len(records_of(segments_of(drive))) == size, "an idle node must not write"


@pytest.mark.parametrize("ordinal", [0, -1])
def test_truncated_segment_is_corruption(ordinal: int) -> None:
    drive, _ = written(6)
    segments = segments_of(drive)
    data = segments[ordinal].data
    for size in range(len(data)):
        with pytest.raises(StorageDamaged) as caught:
            replay(with_data(segments, ordinal % len(segments), data[:size]))
        assert caught.value.file == segments[ordinal].name


@pytest.mark.parametrize("middle", [0, 1])
def test_missing_segment_is_corruption(middle: int) -> None:
    drive, _ = written(14)
    segments = segments_of(drive)
    assert len(segments) >= 4
    del segments[1 + middle]
    with pytest.raises(StorageDamaged, match="missing"):
        replay(segments)


@pytest.mark.shows("U12")
def test_missing_newest_segment_looks_like_writes_that_never_arrived() -> None:
    drive, held = written(14, close=True)
    entries = replay(segments_of(drive)[:-2]).entries
    assert 0 < len(entries) < len(held[-1])
    assert entries == held[-1][: len(entries)]


@pytest.mark.shows("U12")
def test_empty_directory_is_advised_only_if_other_nodes_have_the_data() -> None:
    hint = StorageDamaged("meta", 0, "checksum mismatch").hint
    assert "If the other nodes have a majority, restart the node with an empty one" in hint
    assert "restore a backup" in hint


def test_unwritten_tail_is_truncated_at_any_offset() -> None:
    """After a power failure, the last segment can contain only zeros from some offset onward."""
    drive, held = written(6)
    segments = segments_of(drive)
    data, everything = segments[-1].data, held[-1]
    places = records_of(segments)
    for size in range(r.HEADER_BYTES, len(data)):
        log = replay(with_data(segments, len(segments) - 1, data[:size] + bytes(len(data) - size)))
        whole = sum(1 for place in places if place[0] < len(segments) - 1 or place[2] <= size)
        assert whole <= len(log.entries) <= whole + 1, "a record may itself end in zeros"
        assert log.entries == everything[: len(log.entries)]


def test_hole_is_torn_write_in_last_group_and_corruption_before_it() -> None:
    drive, _ = written(2)
    (segment,) = segments_of(drive)
    (_, first, second), (_, _, third), *_ = records_of([segment])
    hole = segment.data[:first] + bytes(second - first) + segment.data[second:]
    with pytest.raises(StorageDamaged) as caught:
        replay([Segment(segment.name, hole)])
    assert caught.value.offset == first

    drive, _ = written(1)
    (segment,) = segments_of(drive)
    hole = segment.data[:first] + bytes(second - first) + segment.data[second:]
    log = replay([Segment(segment.name, hole)])
    assert log.cut is not None
    assert log.cut.offset == first
    assert not log.entries
    assert third > second


def test_truncated_records_never_reappear() -> None:
    """A new record may end exactly where a truncated one begins, so the old record must have been erased."""
    drive, held = written(1)
    name = segment_name(1)
    data = drive.files()[name]
    (_, first, second), *_ = records_of([Segment(name, data)])
    drive.set_file(name, flipped(data, first + r.RECORD_BYTES - 1, 0xFF))
    env = SteppedEnv(drive, random.Random(5))
    storage = open_storage(env.port, "data", "fsync", segment_bytes=SEGMENT_BYTES)
    assert not storage.journal[:]
    storage.journal.add(bytes(second - first - r.RECORD_BYTES), 1, 1)
    storage.journal.sync(lambda: None)
    env.run()
    drive.crash_power()
    again = open_storage(SteppedEnv(drive, random.Random(6)).port, "data", "fsync", segment_bytes=SEGMENT_BYTES)
    assert len(held[-1]) > 1
    assert again.journal[:] == [(bytes(second - first - r.RECORD_BYTES), 1, 1)]


def test_record_at_wrong_offset_is_invalid() -> None:
    drive, _ = written(1)
    (segment,) = segments_of(drive)
    (_, first, second), *_ = records_of([segment])
    header = r.Header.decode(segment.data)
    assert r.decode_record(header, segment.data, first, len(segment.data))
    moved = bytes(8) + segment.data[:-8]
    assert r.decode_record(header, moved, first + 8, len(moved)) is None
    assert second > first


def test_record_forged_inside_command_is_invalid() -> None:
    """A client cannot make a torn write look like corruption, because it does not know the segment's checksum seed."""
    drive, _ = written(1)
    (segment,) = segments_of(drive)
    header = r.Header.decode(segment.data)
    places = records_of([segment])
    end = places[-1][2]
    other = r.Header(header.number, header.base, 0, 0, header.capacity, header.mark, header.seed ^ 1)
    position = r.position_of(header, end + r.RECORD_BYTES)
    forged = r.encode_record(other, position, r.ENTRY, 9, 9, position + 1000, b"forged")
    outer = r.encode_record(header, r.position_of(header, end), r.ENTRY, 4, 1, 0, forged)
    torn = segment.data[:end] + flipped(outer, 4, 1) + bytes(len(segment.data) - end - len(outer))
    log = replay([Segment(segment.name, torn)])
    assert log.cut is not None
    assert log.cut.offset == end


def test_tail_truncation_is_logged_with_file_and_offset(caplog: pytest.LogCaptureFixture) -> None:
    drive, held = written(2)
    name = segment_name(1)
    data = drive.files()[name]
    _, start, end = records_of([Segment(name, data)])[-1]
    drive.set_file(name, flipped(data, end - 1, 1))
    with caplog.at_level(logging.WARNING):
        storage = open_storage(
            SteppedEnv(drive, random.Random(1)).port, "/srv/n1", "fsync", segment_bytes=SEGMENT_BYTES
        )
    assert storage.journal[:] == held[-1][:-1]
    (reported,) = [record.getMessage() for record in caplog.records if "journal.tail_truncated" in record.getMessage()]
    assert f"file=/srv/n1/{name}" in reported
    assert f"offset={start}" in reported


@pytest.mark.parametrize(
    ("kind", "index", "term", "data", "why"),
    [
        (r.ENTRY, 9, 1, b"", "expected entry 3"),
        (r.CUT, 9, 0, b"", "a CUT record has index 9"),
        (r.HEAD, 9, 0, b"", "a HEAD record has index 9"),
        (r.RESET, 9, 2, r.encode_entries([(b"", 9, 1)]), "has 1 entries, expected 2"),
        (r.RESET, 9, 2, r.encode_entries([(b"", 9, 1), (b"", 11, 1)]), "expected entry 10"),
        (r.RESET, 9, 1, b"short", "truncated"),
        (r.RESET, 9, 1, r.encode_entries([(b"longer", 9, 1)])[:-1], "truncated"),
    ],
)
def test_valid_records_in_impossible_order_are_corruption(
    kind: int, index: int, term: int, data: bytes, why: str
) -> None:
    drive, held = written(1)
    assert len(held[-1]) == 2
    (segment,) = segments_of(drive)
    header = r.Header.decode(segment.data)
    end = records_of([segment])[-1][2]
    record = r.encode_record(header, r.position_of(header, end), kind, index, term, 0, data)
    changed = segment.data[:end] + record + segment.data[end + len(record) :]
    with pytest.raises(StorageDamaged, match=why) as caught:
        replay([Segment(segment.name, changed)])
    assert caught.value.offset == end


def test_unsupported_segment_header_is_rejected() -> None:
    header = r.Header(1, 0, 0, 0, 512, b"mark", 5)
    assert r.Header.decode(header.encode()) == header
    newer = header.encode()[:8] + b"\x02" + header.encode()[9:60]
    with pytest.raises(StorageDamaged, match="format 2, but this version reads format 1"):
        r.Header.decode(newer + zlib.crc32(newer).to_bytes(4, "little"))
    with pytest.raises(ValueError, match="not a journal segment"):
        r.Header.decode(b"#!/bin/sh" + bytes(100))
    with pytest.raises(ValueError, match="truncated"):
        r.Header.decode(header.encode()[:-1])

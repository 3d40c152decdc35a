"""The meta file stores the term and the vote, so a corrupted file must never be read as "term 0, no vote"."""

from __future__ import annotations

import errno
import random
import struct
import zlib

import pytest

from tenure.cluster.storage import Meta, StorageDamaged
from tenure.cluster.storage.meta import MAGIC, NAME, NEW, VERSION, PersistentState, decode, encode
from tests.simulation.virtual.disk import SimDisk

STATE = PersistentState(7, "10.0.0.1:9000", b"i" * 16, b"c" * 16, {"b:2": b"B" * 16, "a:1": b"A" * 16}, True, 5)


def test_encoding_round_trip() -> None:
    odd = PersistentState(term=2**64 - 1, voted_for="ü", formed={"": b""})
    for state in (STATE, PersistentState(), PersistentState(voted_for=""), odd):
        assert decode(encode(state)) == state


@pytest.mark.shows("s14")
def test_any_bit_flip_or_truncation_is_detected() -> None:
    data = encode(STATE)
    for offset in range(len(data)):
        for bit in range(8):
            with pytest.raises(StorageDamaged) as caught:
                decode(data[:offset] + bytes([data[offset] ^ 1 << bit]) + data[offset + 1 :])
            assert caught.value.file == NAME
        with pytest.raises(StorageDamaged):
            decode(data[:offset])
    with pytest.raises(StorageDamaged, match="empty"):
        decode(b"")
    with pytest.raises(StorageDamaged):
        decode(data + b"\0")


def sealed(body: bytes, version: int = VERSION) -> bytes:
    """Return a meta file with valid checksums around an arbitrary body."""
    front = struct.pack("<8sHHII", MAGIC, version, 0, len(body), zlib.crc32(body))
    return front + struct.pack("<I", zlib.crc32(front)) + body


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
def test_another_format_is_refused(version: int) -> None:
    with pytest.raises(StorageDamaged, match=f"the file has format {version}"):
        decode(sealed(encode(STATE)[24:], version))


def test_invalid_body_with_valid_checksum_is_detected() -> None:
    whole = encode(STATE)
    numbers, texts = whole[24:50], whole[50:]
    assert decode(sealed(numbers + texts)) == STATE
    two = struct.pack("<I", 0) * 2
    not_text = struct.pack("<I", 1) + b"\xff" + two
    for body in (b"", numbers[:-1], numbers, numbers + two, numbers + texts + two[:4], numbers + not_text, whole):
        with pytest.raises(StorageDamaged, match="the body cannot be decoded") as caught:
            decode(sealed(body))
        assert caught.value.file == NAME


def test_save_is_durable_on_return() -> None:
    for seed in range(50):
        drive = SimDisk(random.Random(seed))
        meta = Meta(drive.mount(), PersistentState(incarnation=b"i" * 16))
        meta.save(term=3, voted_for="a")
        meta.save(cluster_id=b"c", formed={"a": b"1"}, joined=True, no_vote_through=2)
        drive.crash_power()
        assert decode(drive.files()[NAME]) == PersistentState(3, "a", b"i" * 16, b"c", {"a": b"1"}, True, 2)


def test_nothing_is_written_when_nothing_changes() -> None:
    drive = SimDisk()
    meta = Meta(drive.mount(), PersistentState())
    meta.save(term=3, voted_for="a")
    calls = drive.calls
    meta.save(term=3)
    meta.save(voted_for="a", formed={})
    assert drive.calls == calls


def test_saved_and_returned_values_are_copies() -> None:
    meta = Meta(None, PersistentState())
    formed = {"a": b"1"}
    meta.save(formed=formed)
    formed["b"] = b"2"
    meta.formed["c"] = b"3"
    assert meta.formed == {"a": b"1"}


def test_term_cannot_decrease() -> None:
    meta = Meta(None, PersistentState())
    meta.save(term=3)
    with pytest.raises(ValueError, match="cannot decrease"):
        meta.save(term=2)
    assert meta.term == 3


def test_unknown_attribute_is_rejected() -> None:
    with pytest.raises(TypeError, match="votes"):
        Meta(None, PersistentState()).save(votes=1)


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_failed_save_changes_nothing_and_blocks_later_saves(number: int) -> None:
    whole = SimDisk()
    Meta(whole.mount(), PersistentState()).save(term=1)
    for call in range(1, whole.calls + 1):
        error = OSError(number, "planned")
        drive = SimDisk(faults={call: error})
        meta = Meta(drive.mount(), PersistentState())
        reported: list[BaseException] = []
        meta.on_error = reported.append
        with pytest.raises(OSError, match="planned"):
            meta.save(term=1, voted_for="a")
        assert (meta.term, meta.voted_for) == (0, None)
        assert reported == [error]
        with pytest.raises(OSError, match="planned"):
            meta.save(term=2)
        assert reported == [error]
        assert NEW in drive.files() or NAME in drive.files() or call == 1

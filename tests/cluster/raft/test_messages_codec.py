"""The compiled codec for Raft messages matches msgpack and rejects malformed input."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tenure.cluster import _peer
from tenure.cluster.protocol.codec import frame, pack

numbers = st.one_of(st.integers(0, 300), st.integers(0, 2**64 - 1))
floats = st.floats(allow_nan=False)
entries = st.lists(st.tuples(numbers, st.binary(max_size=300)), max_size=40)


@settings(max_examples=300)
@given(numbers, floats, numbers, numbers, numbers, entries)
def test_append_encoding_matches_msgpack(
    term: int, sent: float, prev: int, prev_term: int, commit: int, commands: list[tuple[int, bytes]]
) -> None:
    made = _peer.append_frame(term, sent, prev, prev_term, commit, commands)
    assert made == frame(pack((1, term, sent, prev, prev_term, commit, commands)))
    assert _peer.decode(made[4:]) == [1, term, sent, prev, prev_term, commit, commands]


@settings(max_examples=300)
@given(numbers, floats, numbers, st.booleans(), st.booleans())
def test_ack_encoding_matches_msgpack(term: int, sent: float, index: int, agreed: bool, voter: bool) -> None:
    made = _peer.ack_frame(term, sent, index, agreed, voter)
    assert made == frame(pack((2, term, sent, index, agreed, voter)))
    assert _peer.decode(made[4:]) == [2, term, sent, index, agreed, voter]


@pytest.mark.parametrize("size", [0, 255, 256, 65_535, 65_536, 1 << 20])
def test_commands_at_msgpack_header_size_boundaries(size: int) -> None:
    command = bytes(size)
    made = _peer.append_frame(1, 0.0, 0, 0, 0, [(1, command)])
    assert made == frame(pack((1, 1, 0.0, 0, 0, 0, [(1, command)])))
    assert _peer.decode(made[4:])[6] == [(1, command)]


MESSAGES: list[list[Any]] = [
    [1, 3, 0.5, 7, 2, 6, [[3, b"abc"], [3, b""]]],
    [2, 3, 0.5, 7, True, False],
    [3, 3, 0.5, 6, 9, 2, 1000, 77, 0, b"piece"],
    [4, 3, 0.5, 9, 77, 512, True],
    [5, 3, 7, 2, False],
    [6, 3],
    [7, 3],
    [8, 3, 1, 7, 2],
    [9, 3, 1],
    [10, 3, 7],
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: f"kind {message[0]}")
def test_decode_rejects_truncated_padded_and_mistyped_messages(message: list[Any]) -> None:
    payload = pack(message)
    read = _peer.decode(payload)
    assert [list(map(list, field)) if isinstance(field, list) else field for field in read] == message
    for cut in range(len(payload)):
        with pytest.raises(ValueError, match="Raft message"):
            _peer.decode(payload[:cut])
    with pytest.raises(ValueError, match="has 1 trailing bytes"):
        _peer.decode(payload + b"\0")
    for at, field in enumerate(message):
        invalid_values: tuple[Any, ...] = (None, "text", -1, [], {}, b"x", 0.5, True, 1 << 63)
        for wrong in invalid_values:
            if type(wrong) is not type(field):
                with pytest.raises(ValueError, match="Raft message"):
                    _peer.decode(pack([*message[:at], wrong, *message[at + 1 :]]))


@settings(max_examples=500)
@given(
    st.one_of(
        st.binary(max_size=80),
        st.sampled_from(MESSAGES)
        .map(pack)
        .flatmap(lambda p: st.tuples(st.just(p), st.integers(0, len(p) - 1), st.integers(0, 255)))
        .map(lambda t: t[0][: t[1]] + bytes([t[2]]) + t[0][t[1] + 1 :]),
    )
)
def test_arbitrary_bytes_decode_or_raise_value_error(payload: bytes) -> None:
    try:
        message = _peer.decode(payload)
    except ValueError:
        return
    assert 1 <= message[0] <= 10


def test_oversized_length_prefix_is_rejected() -> None:
    for payload in (
        b"\x97\x01\x01\xcb" + bytes(8) + b"\x00\x00\x00\xdc\xff\xff",
        b"\x97\x01\x01\xcb" + bytes(8) + b"\x00\x00\x00\x91\x92\x01\xc6\xff\xff\xff\xff",
    ):
        with pytest.raises(ValueError, match="Raft message"):
            _peer.decode(payload)

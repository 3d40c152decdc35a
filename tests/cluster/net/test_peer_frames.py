"""Tests splitting a peer's byte stream into frames, and that nothing is delivered after a close."""

from __future__ import annotations

import asyncio
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from tenure.cluster.net.mesh import PING, FrameSink, PeerStream
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tenure.cluster.protocol.codec import frame
from tests.cluster.net.support import quick

HELLO = Hello("peer", "b:1", b"B" * 16)


class Transport:
    """A minimal fake transport that records what was written and whether it was aborted."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.aborted = False

    def get_extra_info(self, name: str) -> None:
        """Return None, because this transport has no socket."""

    def set_write_buffer_limits(self, high: int) -> None:
        self.high = high

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.aborted

    def write(self, data: bytes) -> None:
        self.written.append(data)

    def abort(self) -> None:
        self.aborted = True


def stream(on_frame: Any) -> PeerStream:
    loop = asyncio.new_event_loop()
    env = RealEnv(loop)
    loop.close()
    # The loop never runs in these tests, so discard scheduled callbacks.
    env.call_soon = lambda fn, *args: None  # type: ignore[assignment]
    sink = FrameSink()
    sink.on_frame = on_frame
    made = PeerStream(env, HELLO, sink, lambda ended, reason: None)
    made.attach(Transport())
    return made


@quick
@given(st.lists(st.binary(max_size=40), max_size=12), st.data())
def test_frames_are_independent_of_chunk_boundaries(payloads: list[bytes], data: st.DataObject) -> None:
    got: list[bytes] = []
    reader = stream(lambda peer, payload: got.append(payload))
    rest = b"".join(frame(payload) for payload in payloads)
    while rest:
        size = data.draw(st.integers(1, len(rest)))
        reader.data_received(rest[:size])
        rest = rest[size:]
    # An empty frame is a keepalive, and is never delivered.
    assert got == [payload for payload in payloads if payload]
    assert reader.reason is None


@quick
@given(st.binary(max_size=300), st.integers(1, 50))
def test_arbitrary_bytes_yield_frames_or_close(junk: bytes, size: int) -> None:
    got: list[bytes] = []
    reader = stream(lambda peer, payload: got.append(payload))
    for start in range(0, len(junk), size):
        reader.data_received(junk[start : start + size])
    assert all(payload in junk for payload in got)


def test_nothing_is_delivered_after_a_close_within_a_delivery() -> None:
    got: list[bytes] = []

    def deliver(peer: str, payload: bytes) -> None:
        got.append(payload)
        reader.close("enough")

    reader = stream(deliver)
    reader.data_received(frame(b"a") + frame(b"b") + frame(b"c"))
    reader.data_received(frame(b"d"))
    assert got == [b"a"]
    assert not reader.write(PING)
    assert reader.transport.aborted


def test_first_close_reason_is_kept() -> None:
    reader = stream(lambda peer, payload: None)
    reader.close("first")
    reader.close("second")
    reader.connection_lost(None)
    assert reader.reason == "first"

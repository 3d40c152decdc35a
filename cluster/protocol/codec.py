"""Strict msgpack encoding, and length-prefixed frames. No other Python module imports ``msgpack``."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any

import msgpack

from tenure.cluster._wire import check_value
from tenure.cluster.protocol.limits import PEER_FRAME_MAX_BYTES

_LENGTH = struct.Struct(">I")


def pack(value: Any) -> bytes:
    """Encode a value built from None, bool, int, float, str, bytes, list, tuple and dict.

    Raises:
        TypeError: the value contains another type.
        ValueError, OverflowError: msgpack cannot encode the value, because of a cycle or an integer beyond 64 bits.
    """
    data: bytes = msgpack.packb(value, use_bin_type=True)
    return data


def _refuse_extension(code: int, data: bytes) -> Any:
    raise ValueError(f"extension type {code} is not part of this protocol")


def unpack(data: bytes) -> Any:
    """Decode exactly one value. Arrays become lists.

    Raises:
        ValueError: the data is not exactly one value, is nested too deeply, exceeds ``PEER_FRAME_MAX_BYTES``, or
            contains an extension type, invalid UTF-8, or a map key that is neither str nor bytes. No other exception is
            raised.
    """
    if len(data) > PEER_FRAME_MAX_BYTES:
        raise ValueError(f"a message of {len(data)} bytes exceeds the limit of {PEER_FRAME_MAX_BYTES}")
    # Validate first, because msgpack preallocates the declared length of every nested array, and some versions never
    # free that memory.
    check_value(data)
    # max_ext_len=0 rejects timestamps, which bypass the extension hook.
    return msgpack.unpackb(data, raw=False, strict_map_key=True, max_ext_len=0, ext_hook=_refuse_extension)


def frame(payload: bytes) -> bytes:
    """Prepend the length, as a big-endian u32, to a payload of less than 4 GiB."""
    return _LENGTH.pack(len(payload)) + payload


def unpack_stream(data: bytes) -> Iterator[Any]:
    """Decode a sequence of values produced by this node's own lease table. Do not use this on untrusted data."""
    unpacker = msgpack.Unpacker(raw=False, max_buffer_size=0)
    unpacker.feed(data)
    return iter(unpacker)

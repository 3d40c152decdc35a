"""Strict msgpack, and the length prefix of frames. No other Python module imports ``msgpack``."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any

import msgpack

from tenure.cluster._codec import decode, encode
from tenure.cluster._wire import check_value
from tenure.cluster.protocol.limits import PEER_FRAME_MAX_BYTES

_LENGTH = struct.Struct(">I")


def pack(value: Any) -> bytes:
    """Encode a value of None, bool, int, float, str, bytes, list, tuple and dict.

    Raises:
        TypeError: for any other type.
        ValueError, OverflowError: for values that msgpack cannot encode (integers beyond 64 bits, cycles).
    """
    data: bytes | None = encode(value)
    return msgpack.packb(value, use_bin_type=True) if data is None else data


def _refuse_extension(code: int, data: bytes) -> Any:
    raise ValueError(f"extension type {code} is not part of this protocol")


def unpack(data: bytes) -> Any:
    """Decode exactly one value. Arrays become lists.

    Raises:
        ValueError: the bytes are not one whole value, use an extension type, a map key that is neither str nor bytes, or invalid UTF-8,
            are nested too deeply, or are more than ``PEER_FRAME_MAX_BYTES``. No other exception is raised.
    """
    if (value := decode(data)) is not None:
        return value
    if len(data) > PEER_FRAME_MAX_BYTES:
        raise ValueError(f"{len(data)} bytes are more than the limit of {PEER_FRAME_MAX_BYTES}")
    # msgpack allocates memory for all elements that an array announces, at every level, and some versions never free it.
    check_value(data)
    try:
        # The length limit refuses timestamps, which the hook does not see.
        return msgpack.unpackb(data, raw=False, strict_map_key=True, max_ext_len=0, ext_hook=_refuse_extension)
    except (TypeError, msgpack.UnpackException) as error:
        # The pure Python version of msgpack raises other types for some malformed bytes.
        raise ValueError(f"not msgpack: {type(error).__name__}") from error


def frame(payload: bytes) -> bytes:
    """Put the length prefix (big-endian u32) before a payload of less than 4 GiB."""
    return _LENGTH.pack(len(payload)) + payload


def unpack_stream(data: bytes) -> Iterator[Any]:
    """Decode a sequence of values from this node's own table. Not for untrusted bytes."""
    unpacker = msgpack.Unpacker(raw=False, max_buffer_size=0)
    unpacker.feed(data)
    return iter(unpacker)

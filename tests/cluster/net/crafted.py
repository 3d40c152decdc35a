"""A stranger's certificates, whose keys OpenSSL is slow to decode, and just enough TLS to present them.

The key is a compressed point on a curve of the stranger's choice. Decoding it takes a square root modulo a prime, which
is slow if the prime minus one is divisible by a large power of two. The stranger never decodes it, and pays nothing.
"""

from __future__ import annotations

import hashlib
import hmac
import itertools
import ssl
from contextlib import suppress

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tenure.cluster.net.tls import HANDSHAKE_RECORD

_RECORD_MAX = 16_000
_ENCRYPTED_RECORD = 23
_SERVER_HELLO, _ENCRYPTED_EXTENSIONS, _CERTIFICATE = 2, 8, 11


def _sized(length_bytes: int, content: bytes) -> bytes:
    return len(content).to_bytes(length_bytes, "big") + content


def _der(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    return bytes([tag]) + (_sized(1, content) if len(content) < 128 else b"\x82" + _sized(2, content))


def _integer(value: int) -> bytes:
    return _der(2, value.to_bytes(value.bit_length() // 8 + 1, "big"))


def slow_certificate() -> bytes:
    prime = next(each for each in itertools.count((1 << 648) + 1, 1 << 648) if pow(3, each - 1, each) == 1)
    x = next(each for each in itertools.count(2) if pow(each**3 + each + 1, prime // 2, prime) == 1)
    point = b"\x02" + x.to_bytes((prime.bit_length() + 7) // 8, "big")
    field = _der(0x30, bytes.fromhex("06072a8648ce3d0101"), _integer(prime))
    equation = _der(0x30, _der(4, b"\1"), _der(4, b"\1"))
    curve = _der(0x30, _integer(1), field, equation, _der(4, point), _integer(prime), _integer(1))
    key = _der(0x30, _der(0x30, bytes.fromhex("06072a8648ce3d0201"), curve), _der(3, b"\0", point))
    algorithm = _der(0x30, bytes.fromhex("06082a8648ce3d040302"))
    validity = _der(0x30, _der(0x17, b"200101000000Z") * 2)
    signed = _der(0x30, _integer(1), algorithm, _der(0x30), validity, _der(0x30), key)
    return _der(0x30, signed, algorithm, _der(3, b"\0\0"))


def _message(kind: int, content: bytes) -> bytes:
    return bytes([kind]) + _sized(3, content)


def _pieces(data: bytes) -> list[bytes]:
    return [data[at : at + _RECORD_MAX] for at in range(0, len(data), _RECORD_MAX)]


def _records(data: bytes) -> bytes:
    return b"".join(bytes([HANDSHAKE_RECORD, 3, 3]) + _sized(2, piece) for piece in _pieces(data))


def as_dialer(chain: list[bytes], *, in_first_record: bool = False) -> bytes:
    """Return a ClientHello and the chain. TLS 1.2 does not encrypt it, so there is no need to wait for a reply."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="node").do_handshake()
    hello = outgoing.read()[5:]
    certificates = _message(_CERTIFICATE, _sized(3, b"".join(_sized(3, each) for each in chain)))
    return _records(hello + certificates) if in_first_record else _records(hello) + _records(certificates)


def _expand(secret: bytes, label: bytes, context: bytes, size: int) -> bytes:
    info = size.to_bytes(2, "big") + _sized(1, b"tls13 " + label) + _sized(1, context)
    return hmac.digest(secret, info + b"\1", "sha256")[:size]


def as_acceptor(chain: list[bytes], first_record: bytes) -> bytes:
    """Answer a dialer's first record with TLS 1.3, up to the chain. See RFC 8446, sections 4 and 7."""
    hello = first_record[5:]
    session_id = hello[39 : 39 + hello[38]]
    share = bytes.fromhex("00170041")
    at = hello.rindex(share + b"\4") + len(share)
    other = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), hello[at : at + 65])
    own = ec.generate_private_key(ec.SECP256R1())
    point = own.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    extensions = bytes.fromhex("002b00020304 0033") + _sized(2, share + point)
    reply = _message(_SERVER_HELLO, b"\3\3" + bytes(32) + _sized(1, session_id) + b"\x13\1\0" + _sized(2, extensions))

    salt = _expand(hmac.digest(bytes(32), bytes(32), "sha256"), b"derived", hashlib.sha256().digest(), 32)
    shared = hmac.digest(salt, own.exchange(ec.ECDH(), other), "sha256")
    secret = _expand(shared, b"s hs traffic", hashlib.sha256(hello + reply).digest(), 32)
    cipher = AESGCM(_expand(secret, b"key", b"", 16))
    first_nonce = int.from_bytes(_expand(secret, b"iv", b"", 12), "big")

    certificates = _message(_CERTIFICATE, b"\0" + _sized(3, b"".join(_sized(3, each) + b"\0\0" for each in chain)))
    sent = _records(reply)
    for number, piece in enumerate(_pieces(_message(_ENCRYPTED_EXTENSIONS, b"\0\0") + certificates)):
        header = bytes([_ENCRYPTED_RECORD, 3, 3]) + (len(piece) + 17).to_bytes(2, "big")
        nonce = (first_nonce ^ number).to_bytes(12, "big")
        sent += header + cipher.encrypt(nonce, piece + bytes([HANDSHAKE_RECORD]), header)
    return sent

"""Reads the validity period of this process's own certificates, in order to warn before they expire.

The ``ssl`` module reveals those dates only after a successful handshake, so not for a certificate that has expired or
is not valid yet. This module only sees local files that OpenSSL has loaded.

The package ``cryptography`` is no substitute. Clients load certificates too, and must not pay for its import. It also
refuses or warns of files that OpenSSL accepts, such as authorities with trust settings or with the serial number 0.
"""

from __future__ import annotations

import base64
import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Final

# A certificate is about to expire in this last fraction of its lifetime, by which time automatic renewal is overdue.
EXPIRING_FRACTION: Final = 0.1
EXPIRING_MAX: Final = timedelta(days=30)

_PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]+)-----END")
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17
_EXTENSIONS_TAG: Final = 0xA3
_KEY_ID_TAG: Final = 0x80
_SUBJECT_KEY_ID: Final = b"\x55\x1d\x0e"
_AUTHORITY_KEY_ID: Final = b"\x55\x1d\x23"


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate in the file ``path``. ``subject`` and ``issuer`` are encoded names. Key ids may be empty."""

    path: str
    der: bytes
    subject: bytes
    issuer: bytes
    not_before: datetime
    not_after: datetime
    key_id: bytes
    issuer_key_id: bytes

    def is_issued_by(self, other: Certificate) -> bool:
        # An authority often keeps its name when it gets a new key.
        has_other_key = self.issuer_key_id and other.key_id and self.issuer_key_id != other.key_id
        return self.issuer == other.subject and not has_other_key

    def is_expiring(self, now: datetime) -> bool:
        """Return whether the certificate is about to expire, or has expired."""
        return self.not_after - now < min(EXPIRING_MAX, EXPIRING_FRACTION * (self.not_after - self.not_before))


def read_certificates(path: str, pem: bytes) -> list[Certificate]:
    """Parse the contents of a file. Unreadable certificates are skipped, because OpenSSL may accept them."""
    found = []
    for text in _PEM.findall(pem):
        with contextlib.suppress(ValueError):
            found.append(_parse(path, base64.b64decode(text)))
    return found


def chain_in_use(presented: list[Certificate], trusted: list[Certificate]) -> list[Certificate]:
    """Return the first certificate and its issuers, up to a trusted one. The files may also contain retired ones."""
    chain = presented[:1]
    while chain and not chain[-1].is_issued_by(chain[-1]):
        authorities = [each for each in trusted if chain[-1].is_issued_by(each)]
        issuers = authorities or [each for each in presented if chain[-1].is_issued_by(each) and each not in chain]
        if issuers:
            chain.append(max(issuers, key=lambda each: each.not_after))
        if authorities or not issuers:
            break
    return chain


def _parse(path: str, der: bytes) -> Certificate:
    """See RFC 5280, section 4.1. Raises ValueError if the certificate is malformed."""
    signed = _content(_content(der))
    _serial, _algorithm, issuer, validity, subject, *_ = (
        value for tag, value in _elements(signed) if tag != _VERSION_TAG
    )
    not_before, not_after = (_time(tag, value.decode()) for tag, value in _elements(validity))
    extensions = dict(_extensions(signed))
    key_id = _content(extensions.get(_SUBJECT_KEY_ID, b""))
    issuer_key = dict(_elements(_content(extensions.get(_AUTHORITY_KEY_ID, b""))))
    return Certificate(path, der, subject, issuer, not_before, not_after, key_id, issuer_key.get(_KEY_ID_TAG, b""))


def _extensions(signed: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the identifier and the value of each extension."""
    for _, extension in _elements(_content(dict(_elements(signed)).get(_EXTENSIONS_TAG, b""))):
        (_, identifier), *_, (_, value) = _elements(extension)
        yield identifier, value


def _content(der: bytes) -> bytes:
    """Return the value of the first element, or nothing if there is none."""
    return next((value for _, value in _elements(der)), b"")


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the value of each element in a DER sequence."""
    while der:
        tag, size = der[:2]
        start = 2
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start], "big")
        yield tag, der[start : start + size]
        der = der[start + size :]


def _time(tag: int, text: str) -> datetime:
    if tag == _UTC_TIME_TAG:
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=timezone.utc)

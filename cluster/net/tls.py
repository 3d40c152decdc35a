"""TLS without I/O: it converts between the bytes of a socket and plain bytes.

Both sides show a certificate of the same authority. The dialer checks that the other certificate names the host that it dialed. A node
checks the names of peers only (``names``), since clients have no fixed host. TLS 1.2 is the minimum. Sessions are never resumed, so that
every connection is checked against the certificates of today.
"""

from __future__ import annotations

import codecs
import ipaddress
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from tenure.core.errors import UsageError

# OpenSSL never frees the largest buffer that a connection has needed. So it gets the data of one record at a time.
_PIECE: Final = 1 << 14
_HANDSHAKE_RECORD: Final = 22
_ALERT_RECORD: Final = 21
BINDING: Final = "tls-unique"


class TlsFailure(Exception):
    """The TLS connection cannot be used. The text says why, for an operator. ``plain``: the other side does not use TLS."""

    def __init__(self, text: str, *, plain: bool = False) -> None:
        super().__init__(text)
        self.plain = plain


@dataclass(frozen=True, slots=True)
class Tls:
    """Files for TLS, in PEM format. They are read once, when the node or client starts.

    Attributes:
        cert: this side's certificate, followed by any intermediate ones.
        key: its private key, not encrypted.
        ca: the certificates of the authorities that sign the nodes' and clients' certificates. No others are accepted.
    """

    cert: str
    key: str
    ca: str


def _context(files: Tls, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    # Without tickets, nobody can resume a session that an older certificate began.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    for what, path in (("cert", files.cert), ("key", files.key), ("ca", files.ca)):
        _readable(what, path)
    try:
        context.load_cert_chain(files.cert, files.key, password=_no_password)
    except _Encrypted:
        raise UsageError(
            f"tls key {files.key!r} is encrypted", "a node cannot type a password: store the key without, and mode 0600"
        ) from None
    except (ssl.SSLError, ValueError) as error:
        why = getattr(error, "reason", None) or "not PEM"
        raise UsageError(
            f"tls cert {files.cert!r} and key {files.key!r} cannot be used: {_words(str(why))}",
            "give a PEM certificate and its own PEM key",
        ) from None
    try:
        context.load_verify_locations(files.ca)
    except (ssl.SSLError, ValueError):
        raise UsageError(
            f"tls ca {files.ca!r} holds no certificate",
            "give the PEM certificate of the authority that signed the others",
        ) from None
    return context


class _Encrypted(Exception):
    """The key needs a password."""


def _no_password() -> str:
    raise _Encrypted


def _readable(what: str, path: str) -> None:
    try:
        with open(path, "rb") as file:
            marked = file.read(3) == codecs.BOM_UTF8
    except (OSError, ValueError, TypeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a path"
        raise UsageError(
            f"tls {what} {path!r}: {reason}", f"name a PEM file that this user may read (--tls-{what})"
        ) from None
    if marked:
        # OpenSSL would silently skip the first certificate.
        raise UsageError(f"tls {what} {path!r} begins with a byte order mark", "save it as plain UTF-8 text")


class Credentials:
    """The certificates of one node or client, for all its connections."""

    def __init__(self, files: Tls) -> None:
        """Read the files. Raises UsageError with the file's name, the reason and a hint, and nothing of a key."""
        if not isinstance(files, Tls):
            raise UsageError(
                f"tls must be a tenure.cluster.Tls, not {type(files).__name__}",
                'for example tenure.cluster.Tls(cert="a.pem", key="a.key", ca="ca.pem")',
            )
        self._dialing = _context(files, ssl.PROTOCOL_TLS_CLIENT)
        self._dialing.hostname_checks_common_name = False
        self._accepting = _context(files, ssl.PROTOCOL_TLS_SERVER)
        self._accepting.num_tickets = 0

    def dialing(self, host: str) -> TlsSession:
        """Return a session for dialing ``host``, which the other side's certificate must name."""
        return TlsSession(self._dialing, host)

    def accepting(self) -> TlsSession:
        return TlsSession(self._accepting, None)


class TlsSession:
    """One connection.

    Attributes:
        done: the handshake is complete, as far as this side knows. With TLS 1.3 a dialer learns only later that its certificate was
            refused: ``receive`` raises then.
    """

    def __init__(self, context: ssl.SSLContext, host: str | None) -> None:
        self._context = context
        self._host = host
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # Created with the first byte, so that a silent caller costs nothing.
        self._object: ssl.SSLObject | None = None
        self._sent: list[bytes] = []
        self._heard = False
        self._ended = False
        self.done = False

    @property
    def dials(self) -> bool:
        return self._host is not None

    def _open(self) -> ssl.SSLObject:
        if self._object is None:
            try:
                self._object = self._context.wrap_bio(
                    self._incoming, self._outgoing, server_side=not self.dials, server_hostname=self._host
                )
            except ValueError as error:
                # Names that cannot be encoded raise it, too.
                raise TlsFailure(f"{self._host!r} cannot be a name in a certificate: {error}") from None
        return self._object

    def begin(self) -> None:
        """Create the first bytes, if this side sends first."""
        if self.dials:
            self._shake(self._open())

    def outgoing(self) -> bytes:
        """Return the bytes to send now."""
        self._sent.append(self._outgoing.read())
        data = b"".join(self._sent)
        self._sent.clear()
        return data

    def receive(self, data: bytes) -> bytes:
        """Take bytes from the socket and return the plain bytes in them. Check ``outgoing`` afterwards, even if this raises TlsFailure."""
        if not self._heard and data[0] not in (_HANDSHAKE_RECORD, _ALERT_RECORD):
            raise TlsFailure("the other side speaks without TLS", plain=True)
        self._heard = True
        tls = self._open()
        plain: list[bytes] = []
        for piece in _pieces(data):
            if self._ended:
                break
            self._incoming.write(piece)
            if self.done or self._shake(tls):
                self._read(tls, plain)
        return b"".join(plain)

    def _read(self, tls: ssl.SSLObject, plain: list[bytes]) -> None:
        try:
            while piece := tls.read(_PIECE):
                plain.append(piece)
        except ssl.SSLWantReadError:
            return
        except ssl.SSLZeroReturnError:
            pass
        except ssl.SSLError as error:
            raise TlsFailure(_why(error)) from None
        # The other side has announced the end. OpenSSL would only store further bytes.
        self._ended = True

    def _shake(self, tls: ssl.SSLObject) -> bool:
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise TlsFailure(_why(error)) from None
        self.done = True
        return True

    def send(self, data: bytes) -> None:
        """Encrypt data for ``outgoing``. Call this only when ``done``."""
        tls = self._open()
        for piece in _pieces(data):
            tls.write(piece)
            self._sent.append(self._outgoing.read())

    def end(self) -> None:
        """Announce the end of the data, in a way that nobody in between can forge."""
        if self.done:
            try:
                self._open().unwrap()
            except ssl.SSLError:
                # The other side has not announced its own end. Do not wait for that.
                return

    def binding(self) -> bytes:
        """Return a value that only the two ends of this connection know: the first Finished message of its TLS handshake.

        An attacker in between has two connections, with different values.
        """
        return self._open().get_channel_binding(BINDING) or b""

    def names(self, host: str) -> bool:
        """Return whether the other side's certificate names ``host``, a name or an IP address."""
        certificate: Any = self._open().getpeercert() or {}
        return any(_matches(kind, value, host) for kind, value in certificate.get("subjectAltName", ()))


def _pieces(data: bytes) -> Iterator[memoryview]:
    view = memoryview(data)
    return (view[start : start + _PIECE] for start in range(0, len(view), _PIECE))


def _matches(kind: str, value: str, host: str) -> bool:
    if kind == "IP Address":
        try:
            return ipaddress.ip_address(value.strip()) == ipaddress.ip_address(host)
        except ValueError:
            return False
    if kind != "DNS":
        return False
    pattern, name = value.lower().rstrip("."), host.lower().rstrip(".")
    if pattern.startswith("*."):
        return "." in name and name.partition(".")[2] == pattern[2:]
    return pattern == name


def _words(reason: str) -> str:
    return reason.replace("_", " ").lower()


def _why(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the other side's certificate is refused: {error.verify_message.rstrip('.')}"
    reason = _words(error.reason or "the other side closed during the TLS handshake")
    if "alert" in reason:
        said = reason.partition("alert ")[2] or reason
        return f"the other side refused this side's TLS or certificate: {said}"
    if reason == "peer did not return a certificate":
        return "the other side has no certificate"
    return reason

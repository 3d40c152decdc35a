"""TLS 1.3 for a Raft group that has a secret and no certificates.

Each node creates a key and a certificate when it starts, and nobody verifies that certificate. Instead, both proofs of
the secret cover its hash. This is ``tls-server-end-point`` of RFC 5929, as in PostgreSQL's SCRAM with channel binding.
A man-in-the-middle lacks the node's key, so it has to present another certificate, and then the proofs do not match.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import ssl
import tempfile
from collections.abc import Iterator
from datetime import datetime
from typing import Final

from tenure.cluster.net.tls import POLICY, POLICY_HINT, TlsSession, checking_policy, new_context, shake_hands_locally
from tenure.runtime.env import entropy
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import delaying_forks

_BINDING_PREFIX: Final = b"tls-server-end-point:"


class SelfSignedSession(TlsSession):
    """A session that authenticates nobody by itself, so a handshake with a secret must follow."""

    verifies = False

    def __init__(self, context: ssl.SSLContext, host: str | None, own_certificate: bytes | None = None) -> None:
        super().__init__(context, host, frozenset())
        self._own_certificate = own_certificate

    @classmethod
    def dialing(cls, host: str) -> SelfSignedSession:
        return cls(_dialing_context(), host)

    def _read_binding(self, tls: ssl.SSLObject) -> bytes | None:
        certificate = self.certificate() if self.dials else self._own_certificate
        return certificate and _BINDING_PREFIX + hashlib.sha256(certificate).digest()


class SelfSignedCertificate:
    """A new key and certificate for one node.

    Raises:
        UsageError: OpenSSL is configured to refuse them, or there is no way to pass them to it (see ``_load``).
    """

    @delaying_forks()
    def __init__(self, data_dir: str | None) -> None:
        password = entropy(32).hex().encode()
        try:
            self._der, pem = _create(password)
        except Exception as error:
            # The package has its own copy of OpenSSL, which reads the same configuration but may lack its providers.
            raise UsageError(
                f"the package cryptography cannot create this node's key for TLS: {error!r}",
                f"check that the package is installed correctly, and in {POLICY}, {POLICY_HINT}",
            ) from None
        self._context = _context(ssl.PROTOCOL_TLS_SERVER)
        # Without tickets, TLS 1.3 cannot resume a session, so each dialer sees the key being used.
        self._context.num_tickets = 0
        with checking_policy():
            _load(self._context, pem, password, data_dir)
            # Otherwise, the node would start, and only the other side would report that it cannot connect.
            shake_hands_locally(_dialing_context(), self._context)

    def accepting(self) -> TlsSession:
        return SelfSignedSession(self._context, None, self._der)


def _context(protocol: ssl._SSLMethod) -> ssl.SSLContext:
    context = new_context(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@functools.cache
@delaying_forks()
def _dialing_context() -> ssl.SSLContext:
    """Raises UsageError if OpenSSL is configured so that it cannot even begin a handshake."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    with checking_policy(), contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO()).do_handshake()
    return context


def _create(password: bytes) -> tuple[bytes, bytes]:
    """Return a new certificate in DER format, and the same in PEM format followed by its encrypted key."""
    # These imports take about 80 ms and 10 MiB, which a client must not pay.
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "tenure")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(2000, 1, 1))
        .not_valid_after(datetime(9999, 12, 31))
        .sign(key, SHA256())
    )
    encrypted_key = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    return certificate.public_bytes(Encoding.DER), certificate.public_bytes(Encoding.PEM) + encrypted_key


def _load(context: ssl.SSLContext, pem: bytes, password: bytes, data_dir: str | None) -> None:
    """Pass the certificate and its key to OpenSSL, through the first kind of file that works.

    The ``ssl`` module only loads paths. A file in memory needs Linux and /proc, and the temporary directory may be
    read-only. What reaches a disk is useless without the password, which stays in this process.
    """
    files = [_in_directory(pem, None)]
    if hasattr(os, "memfd_create"):
        files.insert(0, _in_memory(pem))
    if data_dir is not None:
        files.append(_in_directory(pem, data_dir))
    reasons = []
    for file in files:
        try:
            with file as path:
                context.load_cert_chain(path, password=password)
        except ssl.SSLError:
            # OpenSSL has read the file, so another kind of file would not help.
            raise
        except OSError as error:
            reasons.append(str(error))
        else:
            return
    raise UsageError(
        f"this node cannot load the key that it has created for TLS: {'; '.join(reasons)}",
        "mount /proc, or set TMPDIR to a directory that this user may write to",
    )


@contextlib.contextmanager
def _in_memory(content: bytes) -> Iterator[str]:
    with open(os.memfd_create("tenure-key"), "wb") as file:
        file.write(content)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


@contextlib.contextmanager
def _in_directory(content: bytes, directory: str | None) -> Iterator[str]:
    with tempfile.NamedTemporaryFile(prefix="tenure-key-", dir=directory) as file:
        file.write(content)
        file.flush()
        yield file.name

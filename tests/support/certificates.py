"""Certificate authorities and certificates that are generated during the test run."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping, Sequence
from dataclasses import astuple
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from tenure.cluster.net.tls import Tls

HOST = "127.0.0.1"
NAMES = ("tls.crt", "tls.key", "ca.crt")


class Authority:
    """A certificate authority that keeps its files in ``directory``. With a ``parent``, it is an intermediate one."""

    def __init__(self, directory: Path, name: str = "ours", parent: Authority | None = None) -> None:
        self._directory = directory
        self._name = name
        self._authority: trustme.CA = trustme.CA() if parent is None else parent._authority.create_child_ca()
        self.ca = directory / f"{name}-ca.pem"
        self._authority.cert_pem.write_to_path(self.ca)

    def issue(
        self,
        name: str,
        *hosts: str,
        ends_in: timedelta = timedelta(days=90),
        ca: Path | None = None,
        common_name: str | None = None,
    ) -> Tls:
        """Issue a certificate for ``hosts``, or a client certificate if there are none. ``ca`` is the CA to trust."""
        now = datetime.now(timezone.utc)
        leaf = self._authority.issue_cert(
            *(hosts or (f"{name}.client.invalid",)),
            common_name=common_name,
            not_before=now - timedelta(days=2),
            not_after=now + ends_in,
        )
        cert, key = self._directory / f"{self._name}-{name}.pem", self._directory / f"{self._name}-{name}.key"
        for number, blob in enumerate(leaf.cert_chain_pems):
            blob.write_to_path(cert, append=number > 0)
        leaf.private_key_pem.write_to_path(key)
        return Tls(str(cert), str(key), str(ca or self.ca))

    def restrict(self, files: Tls, usage: x509.ObjectIdentifier) -> Tls:
        """Sign a certificate again, for only one extended key usage."""
        old = x509.load_pem_x509_certificate(Path(files.cert).read_bytes())
        builder = x509.CertificateBuilder(
            old.issuer,
            old.subject,
            old.public_key(),
            old.serial_number,
            old.not_valid_before_utc,
            old.not_valid_after_utc,
        )
        for each in old.extensions:
            is_usage = isinstance(each.value, x509.ExtendedKeyUsage)
            builder = builder.add_extension(x509.ExtendedKeyUsage([usage]) if is_usage else each.value, each.critical)
        new = builder.sign(self._authority._private_key, SHA256())
        Path(files.cert).write_bytes(new.public_bytes(Encoding.PEM))
        return files


def mount(directory: Path, files: Tls) -> Tls:
    """Publish the files as Kubernetes does, by swapping a symbolic link to their directory."""
    version = directory / f"..{time.monotonic_ns()}"
    version.mkdir(parents=True)
    for name, source in zip(NAMES, astuple(files), strict=True):
        (version / name).write_bytes(Path(source).read_bytes())
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..new").symlink_to(version.name)
    os.replace(directory / "..new", directory / "..data")
    return Tls(*(str(directory / name) for name in NAMES))


def resolve_names(monkeypatch: pytest.MonkeyPatch, names: Mapping[str, Sequence[str]]) -> None:
    """Add DNS records for this process. Later changes of ``names`` take effect too."""
    real = socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **kwargs: Any) -> list[Any]:
        if not (addresses := names.get(host, [host])):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [found for address in addresses for found in real(address, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def options(tls: Tls) -> list[str]:
    """Return the command-line options for these TLS settings."""
    return ["--tls-cert", tls.cert, "--tls-key", tls.key, "--tls-ca", tls.ca]

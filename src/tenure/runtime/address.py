"""Parses network addresses of the forms ``host:port``, ``[v6]:port`` and ``unix:/path``."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

from tenure.runtime.errors import UsageError

REDIS_SOCKET_HINT = "tenure cannot reach Redis through a Unix socket, so for Redis use redis://HOST:PORT/DB"
_FORMAT_HINT = "write it as host:port, [v6-address]:port or unix:/path"
UNIX_PATH_MAX_BYTES = 107
# The resolver also accepts short forms, such as 127.1.
_IPV4_LOOPBACK = re.compile(r"127(\.(25[0-5]|2[0-4][0-9]|1?[0-9]{1,2})){1,3}")


def _is_text(value: str) -> bool:
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class Address:
    """A node's address: ``host`` and ``port`` for TCP, or ``path`` for a Unix socket.

    ``parse`` normalizes the host (lower case, compressed IPv6), so that ``str(address)`` can serve as a node id.
    """

    host: str = ""
    port: int = 0
    path: str = ""

    @classmethod
    def parse(cls, text: str, *, what: str = "address") -> Address:
        """Parse a single address. Raises UsageError if it is invalid, using ``what`` as its name in the message."""
        if not isinstance(text, str):
            raise UsageError(f"{what} must be a string, got {type(text).__name__}", _FORMAT_HINT)
        text = text.strip()
        if not text.startswith("unix:") and ("@" in text or "=" in text):
            # Leave the value out of the message, because it may be a store URL that contains a password.
            raise UsageError(f"{what} looks like a URL", _FORMAT_HINT)
        if "\0" in text or not _is_text(text):
            raise UsageError(f"{what} {text!r} contains an invalid character", _FORMAT_HINT)
        if text.startswith("unix:"):
            path = text[5:]
            if not path:
                raise UsageError(f"{what} {text!r} has no socket path", _FORMAT_HINT)
            if len(path.encode()) > UNIX_PATH_MAX_BYTES:
                raise UsageError(
                    f"{what} {text!r}: the path is longer than {UNIX_PATH_MAX_BYTES} bytes", "choose a shorter path"
                )
            return cls(path=path)
        if any(char in ";," or char.isspace() for char in text):
            raise UsageError(
                f"{what} {text!r} looks like more than one address",
                "if a list is allowed here, separate the addresses with commas; " + _FORMAT_HINT,
            )
        if "://" in text:
            raise UsageError(f"{what} must be an address, got a URL", _FORMAT_HINT)
        host, port_text = _split_port(text, what)
        if not host:
            raise UsageError(f"{what} {text!r} has no host", _FORMAT_HINT)
        if "%" in host:
            raise UsageError(
                f"{what} {text!r} has an IPv6 zone id, which is only meaningful on one machine",
                "use an address that is not link-local",
            )
        if not (port_text.isascii() and port_text.isdigit()) or int(port_text) > 65_535:
            raise UsageError(f"{what} {text!r}: the port is not a number from 0 to 65535", _FORMAT_HINT)
        return cls(host=host.lower(), port=int(port_text))

    @property
    def is_unix(self) -> bool:
        return bool(self.path)

    @property
    def is_loopback(self) -> bool:
        """Whether this is a Unix socket or a loopback address. Host names are not resolved."""
        return self.is_unix or self.host in ("localhost", "::1") or bool(_IPV4_LOOPBACK.fullmatch(self.host))

    def __str__(self) -> str:
        if self.path:
            return f"unix:{self.path}"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def _split_port(text: str, what: str) -> tuple[str, str]:
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or not rest.startswith(":"):
            raise UsageError(f"{what} {text!r} has no port after the bracket", _FORMAT_HINT)
        port_text = rest[1:]
        try:
            host = str(ipaddress.IPv6Address(host))
        except ValueError:
            if "%" not in host:
                raise UsageError(f"{what} {text!r}: the brackets must contain an IPv6 address", _FORMAT_HINT) from None
    else:
        host, colon, port_text = text.rpartition(":")
        if not colon:
            raise UsageError(f"{what} {text!r} has no port", _FORMAT_HINT)
        if ":" in host:
            raise UsageError(f"{what} {text!r}: an IPv6 address needs brackets", _FORMAT_HINT)
    return host, port_text

"""Parsers for the values of options. Each converts a string, and raises UsageError or ValueError if it is invalid."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from tenure.runtime.address import REDIS_SOCKET_HINT, Address
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import delaying_forks
from tenure.runtime.unexpanded import literal_path

if TYPE_CHECKING:
    from tenure.cluster.net.secrets import Secrets

_UNITS_S: Final = {"": 1, "ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}


def seconds(least: float = 0.0, most: float = math.inf) -> Callable[[str], float]:
    """Return a parser for a duration between ``least`` and ``most`` seconds. A number without a unit is in seconds."""

    def read(text: str) -> float:
        number = text.rstrip().rstrip("smhd")
        try:
            value = float(number) * _UNITS_S[text.removeprefix(number).rstrip()]
        except (ValueError, KeyError):
            raise ValueError(
                "it must be a number of seconds, or a duration such as 500ms, 30s, 15m, 12h or 3d"
            ) from None
        if not math.isfinite(value):
            raise ValueError("it must be a finite number of seconds")
        if not least <= value <= most:
            span = f"at least {least:g}" if math.isinf(most) else f"between {least:g} and {most:.10g}"
            raise ValueError(f"it must be {span} seconds")
        return value

    return read


def count(least: int, most: int) -> Callable[[str], int]:
    """Return a parser for an integer between ``least`` and ``most``."""

    def read(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError("it must be an integer") from None
        if not least <= value <= most:
            raise ValueError(f"it must be between {least} and {most}")
        return value

    return read


def address(text: str) -> Any:
    """Parse a single address."""
    return Address.parse(text)


def addresses(text: str) -> tuple[str, ...]:
    """Parse comma-separated addresses, and remove duplicates."""
    found = dict.fromkeys(str(address(part)) for part in text.split(",") if part.strip())
    if not found:
        raise ValueError("it must contain at least one address")
    return tuple(found)


def target(text: str) -> str | tuple[str, ...]:
    """Parse a list of node addresses. A store URL or ``local`` is returned unchanged."""
    return addresses(text) if is_raft_target(text) else text


def name_list(text: str) -> tuple[str, ...]:
    """Parse comma-separated names. They are validated later, where they are used."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def read_secrets(path: str) -> Secrets:
    """Read a secrets file. The import is deferred, so that commands on a store do not load the Raft code."""
    with delaying_forks():
        from tenure.cluster.net import secrets

    return secrets.read_secrets(literal_path(path))


def is_raft_target(target: object) -> bool:
    """Return whether a connection target refers to Raft nodes, rather than to a store or ``"local"``.

    Raises UsageError for a malformed URL. The message does not include the URL, because it may contain a password.
    """
    from tenure.stores import lookup

    if not isinstance(target, str):
        return True
    if lookup.is_url(target) or target.strip() == "local":
        return False
    # Without credentials or parameters, redis-py's form of a socket is also a valid address of a Raft node.
    if re.match(r"unix://([^/]*@|[^,]*\?\w+=)", target.strip()):
        raise UsageError("the connection target looks like the URL of a Redis socket", REDIS_SOCKET_HINT)
    if re.search("[@=]|://", re.sub("unix:(?!//[^/])[^,]*", "", target)):
        raise UsageError(
            "the connection target is not a valid host:port or URL",
            "pass a URL such as postgresql://user:password@host/database",
        )
    return True

"""Reads the parts of a store's URL."""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import parse_qsl, unquote

from tenure.core.errors import UsageError


class Parts(NamedTuple):
    """``scheme+variant://user:password@hosts/path?options``. All but ``hosts`` are decoded, and missing parts are empty."""

    variant: str
    user: str
    password: str
    hosts: str
    path: str
    options: dict[str, str]

    def __repr__(self) -> str:
        return "Parts(…)"

    def tls(self, variant: str) -> bool:
        """Whether the scheme ends with this variant. Any other is refused, so that a typo does not switch TLS off."""
        if self.variant not in ("", variant):
            raise UsageError(f"+{self.variant} is not known", f"give +{variant} for TLS")
        return bool(self.variant)


def parts(url: str, *known: str) -> Parts:
    """Unlike ``urlsplit``, this takes several hosts. Raises UsageError for a parameter that is not ``known``."""
    base, _, query = url.partition("?")
    scheme, _, rest = base.partition(":")
    authority, _, path = rest.removeprefix("//").partition("/")
    credentials, _, hosts = authority.rpartition("@")
    user, _, password = credentials.partition(":")
    options = dict(parse_qsl(query))
    if unknown := sorted(options.keys() - known):
        raise UsageError(f"the URL's parameter {unknown[0]} is not known", f"this store takes {', '.join(known)}")
    return Parts(scheme.partition("+")[2], unquote(user), unquote(password), hosts, unquote(path).strip("/"), options)

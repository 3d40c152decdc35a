"""Splits a store URL into its components."""

from __future__ import annotations

from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from tenure.runtime.errors import UsageError

# Every store accepts these. They are removed before its adapter sees the URL.
COMMON_PARAMETERS: Final = ("namespace", "grace", "clocks", "max_connections")


class Url(NamedTuple):
    """The components of ``scheme://credentials@hosts/path?query`` as they were written. ``base`` precedes the query."""

    base: str
    scheme: str
    credentials: str
    hosts: str
    path: str
    query: str

    def __repr__(self) -> str:
        return "Url(…)"

    @property
    def parameters(self) -> list[str]:
        """The query's ``name=value`` pairs, still encoded."""
        return list(filter(None, self.query.split("&")))


def split(url: str) -> Url:
    """Split any store's URL.

    ``urlsplit`` cannot do this. It refuses a list of hosts with an IPv6 address after the first, and does not take a
    scheme such as ``postgresql+psycopg_async`` for one.
    """
    base, _, query = url.partition("?")
    scheme, _, rest = base.partition(":")
    authority, _, path = rest.removeprefix("//").partition("/")
    credentials, _, hosts = authority.rpartition("@")
    return Url(base, scheme.lower(), credentials, hosts, path, query)


class Parts(NamedTuple):
    """The components of ``scheme+variant://user:password@hosts/path?options``.

    All components except ``hosts`` are percent-decoded, and missing ones are empty.
    """

    variant: str
    user: str
    password: str
    hosts: str
    path: str
    options: dict[str, str]

    def __repr__(self) -> str:
        return "Parts(…)"

    def tls(self, variant: str) -> bool:
        """Return whether the URL scheme enables TLS by ending in ``+variant``.

        Any other suffix raises ``UsageError``, so that a typo cannot silently disable TLS.
        """
        if self.variant not in ("", variant):
            raise UsageError(f"unknown URL scheme suffix +{self.variant}", f"use +{variant} to enable TLS")
        return bool(self.variant)


def parts(url: str, *known: str) -> Parts:
    """Split a URL that may list several hosts. Raise ``UsageError`` if it has a parameter that is not in ``known``."""
    found = split(url)
    user, _, password = found.credentials.partition(":")
    if unknown := [name for name, _ in parse_qsl(found.query, keep_blank_values=True) if name not in known]:
        accepted = ", ".join((*known, *COMMON_PARAMETERS))
        raise UsageError(f"unknown URL parameter {unknown[0]}", f"this store accepts {accepted}")
    path, options = unquote(found.path).strip("/"), dict(parse_qsl(found.query))
    return Parts(found.scheme.partition("+")[2], unquote(user), unquote(password), found.hosts, path, options)

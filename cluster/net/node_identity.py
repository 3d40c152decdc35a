"""Decides whether a trusted certificate belongs to the node that a client has reached.

Discovery and advice give IP addresses, but certificates have names. So a name in the certificate also counts if it
resolves to the address that was reached, because the client would have accepted the node by dialing that name. This
does not apply to a client that has dialed a name, which must not have to trust DNS.
"""

from __future__ import annotations

import contextlib
from typing import Final

from tenure.cluster.net.tls import TlsSession
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.resolver import is_numeric
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError

LOOKUP_TIMEOUT_S: Final = 1.0


async def is_named_by_dns(env: Env, session: TlsSession, node_id: str, ip: str, deadline: float) -> bool:
    """Return whether a name in the certificate resolves to ``ip``.

    Raises ConnectionError if the node's own name does not, because DNS may lag behind a node that has just started.
    """
    advertised = []
    with contextlib.suppress(UsageError):
        host = Address.parse(node_id).host
        if not is_numeric(host) and session.names(host):
            advertised.append(host)
    for name in dict.fromkeys([*advertised, *session.dns_names()]):
        if env.clock() < deadline and await _resolves_to(env, name, ip, deadline):
            return True
    if advertised:
        raise ConnectionError(f"the node at {ip} has a certificate for {advertised[0]}, which does not resolve to it")
    return False


async def _resolves_to(env: Env, name: str, ip: str, deadline: float) -> bool:
    try:
        found = await env.resolve(name, min(LOOKUP_TIMEOUT_S, deadline - env.clock()))
    except OSError:
        return False
    # Debian maps a machine's own name to a loopback address.
    is_own_external_address = not Address(ip).is_loopback and env.is_local(ip)
    return ip in found or (is_own_external_address and all(Address(each).is_loopback for each in found))

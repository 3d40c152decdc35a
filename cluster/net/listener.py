"""Where a node listens."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable, Iterable
from typing import Final

from tenure.cluster.net.secrets import Secrets
from tenure.cluster.platform.ports import Env, Listener
from tenure.core.errors import UsageError
from tenure.core.runtime.address import Address

PROBE_TIMEOUT_S: Final = 1.0

logger = logging.getLogger(__name__)

_HINTS: Final = {
    errno.EADDRINUSE: (
        "the port is in use",
        "another node or an old process has it; end it, or choose another --listen",
    ),
    errno.EADDRNOTAVAIL: (
        "it is not an address of this machine",
        "listen on one that is, and give the others' way to it in advertise= or --advertise",
    ),
    errno.EACCES: ("permission denied", "choose a port above 1023, or a directory that this user may write to"),
    errno.ENOENT: ("the directory does not exist", "create it, or choose another path"),
}


def check_exposure(listen: Iterable[Address], secrets: Secrets, tls: object | None, insecure: bool) -> None:
    """Raise UsageError if other machines can connect and there is neither a secret nor TLS, unless ``insecure`` permits it."""
    if secrets or tls is not None or insecure:
        return
    for address in listen:
        if not address.is_loopback:
            raise UsageError(
                f"{address} can be reached from other machines, and there is no secret and no TLS: anybody could take part",
                "give all nodes and clients the same secret (--secret-file) or TLS (--tls-cert, --tls-key, --tls-ca), "
                "listen on a loopback address, or allow it with --insecure",
            )


def _unusable(address: Address, error: OSError) -> UsageError:
    """Turn the system's error into one that says what to do."""
    text, hint = _HINTS.get(error.errno or 0, (str(error), "choose another --listen"))
    if address.is_unix and error.errno == errno.EADDRINUSE:
        text = "the path is in use"
    return UsageError(f"cannot listen on {address}: {text}", hint)


async def open_listener(
    env: Env, address: Address, factory: Callable[[], asyncio.Protocol], make_room: Callable[[], bool]
) -> Listener:
    """Listen on one address. ``make_room`` is explained at ``ports.Env.listen``.

    Raises:
        UsageError: the address cannot be used. Nothing is left open.
    """
    try:
        if address.is_unix and await _is_alive(env, address):
            raise OSError(errno.EADDRINUSE, "in use")
        listener = await env.listen(address, factory, make_room=make_room)
    except OSError as error:
        raise _unusable(address, error) from error
    logger.info("listener.open address=%s", listener.address)
    return listener


async def _is_alive(env: Env, address: Address) -> bool:
    """Return whether a process listens on a Unix socket. A killed one leaves the file behind."""
    try:
        transport, _ = await env.dial(address, asyncio.Protocol, PROBE_TIMEOUT_S)
    except (OSError, asyncio.TimeoutError):
        return False
    transport.abort()
    return True

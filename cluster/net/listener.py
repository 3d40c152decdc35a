"""Opens a node's listening sockets, and checks that they are not exposed without authentication."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterable
from typing import Final

from tenure.cluster.net.secrets import Secrets
from tenure.cluster.platform.ports import Env, InUse, Listener
from tenure.runtime import logs
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError

PROBE_TIMEOUT_S: Final = 1.0

logger = logs.Logger(__name__)

_HINTS: Final = {
    errno.EADDRINUSE: (
        "the port is in use",
        "stop the node or other process that is using it, or choose another address with TENURE_LISTEN, listen= or "
        "--listen; if it is a copy of this program, start both in the same directory instead, so that they share "
        "one node",
    ),
    errno.EADDRNOTAVAIL: (
        "it is not an address of this machine",
        "listen on a local address, and pass the address that other nodes use in advertise= or --advertise",
    ),
    errno.EACCES: ("permission denied", "choose a port above 1023, or a directory that this user may write to"),
    errno.ENOENT: ("the directory does not exist", "create it, or choose another path"),
}


def check_exposure(listen: Iterable[Address], secrets: Secrets, tls: object | None, insecure: bool) -> None:
    """Raise UsageError if other machines could connect without a secret or a certificate, unless ``insecure``."""
    if secrets or tls is not None or insecure:
        return
    for address in listen:
        if not address.is_loopback:
            raise UsageError(
                f"{address} can be reached from other machines, but there is no secret, so anyone could connect",
                "configure the same secret (TENURE_SECRET_FILE or --secret-file) on all nodes and clients, listen on a "
                "loopback address, or accept the risk with TENURE_INSECURE=1 or --insecure",
            )


def _unusable(address: Address, error: OSError) -> UsageError:
    """Convert an OSError from listening into a UsageError with a hint."""
    text, hint = _HINTS.get(error.errno or 0, (str(error), "choose another address with --listen"))
    if address.is_unix and error.errno == errno.EADDRINUSE:
        text = "the path is in use"
    kind = InUse if error.errno == errno.EADDRINUSE else UsageError
    return kind(f"cannot listen on {address}: {text}", hint)


async def open_listener(
    env: Env,
    address: Address,
    factory: Callable[[], asyncio.Protocol],
    make_room: Callable[[], bool],
    is_flooding: Callable[[str], bool] | None = None,
) -> Listener:
    """Listen on one address. See ``ports.Env.listen`` for ``make_room`` and ``is_flooding``.

    Raises:
        UsageError: the address cannot be used. Nothing is left open.
    """
    try:
        if address.is_unix and await _is_alive(env, address):
            raise OSError(errno.EADDRINUSE, "in use")
        listener = await env.listen(address, factory, make_room=make_room, is_flooding=is_flooding)
    except OSError as error:
        raise _unusable(address, error) from error
    logger.debug("listener.open address=%s", listener.address)
    return listener


async def _is_alive(env: Env, address: Address) -> bool:
    """Return whether a process is listening on a Unix socket. The file may be left over from a killed process."""
    try:
        transport, _ = await env.dial(address, asyncio.Protocol, PROBE_TIMEOUT_S)
    except (OSError, asyncio.TimeoutError):
        return False
    transport.abort()
    return True

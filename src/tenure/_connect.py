"""Opens coordinators. Only this module and ``_connect_raft`` know which backends exist."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import os
import re
import threading
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, ParamSpec, cast

from tenure.core import arguments
from tenure.core.backend import TIMEOUT_S
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.errors import UsageError
from tenure.stores import lookup

if TYPE_CHECKING:
    from tenure.cluster.net.secrets import Secret
    from tenure.cluster.net.tls import Tls

P = ParamSpec("P")


def names_nodes(target: object) -> bool:
    """Whether a target is for raft nodes. Raises UsageError, without quoting it, for a text that may be a bad URL with a password."""
    if not isinstance(target, str):
        return True
    if lookup.is_url(target) or target.strip() == "local":
        return False
    if re.search("[@=]|://", re.sub("unix:(?!//[^/])[^,]*", "", target)):
        raise UsageError(
            "the target is neither host:port nor a URL", "give a URL such as postgresql://user:password@host/database"
        )
    return True


def connect(
    target: str | Iterable[str] | object = None,
    *,
    namespace: str | None = None,
    secret: Secret = None,
    tls: Tls | None = None,
    timeout: arguments.Seconds = TIMEOUT_S,
    role: str = "client",
    wait: bool = True,
) -> Coordinator:
    """Connect to raft nodes that run elsewhere, or to a store such as PostgreSQL or Redis.

    You may call this at import, before a server forks its workers. Each process starts its own threads and connections on first use.

    Args:
        target: the URL of a store, ``"local"`` for ``tenure.local()``, or raft nodes: ``"host:port,host:port"``, ``"unix:/path"``, or a
            sequence of such. Name all nodes: a client that knows only one loses its leases if that one fails. None: ``TENURE_CONNECT``.
            A URL may also be an object, such as pydantic's ``PostgresDsn`` or SQLAlchemy's ``engine.url``.
            For raft nodes, ``TENURE_SECRET_FILE`` and ``TENURE_TLS_CERT``, ``_KEY`` and ``_CA`` then stand in for ``secret`` and ``tls``.
        namespace: keeps applications apart that share a store. None: the URL's parameter ``namespace``, or ``"default"``.
        secret: the raft group's secret, or a mapping from roles to secrets, of which the client uses that of ``role``. None: no secret.
        tls: for raft nodes: this client's certificate, its key, and the authority that signed all certificates. None: no TLS.
        timeout: seconds, 0.001 to 1 day: for this first contact, and the coordinator's default.
        role: ``"client"``, or ``"admin"`` for operators' verbs. On a store, the account's permissions count instead.
        wait: False returns at once, so that your program starts although nothing answers yet. Until then, verbs raise ``Unavailable``,
            and latches and schedules wait.

    Returns:
        A coordinator. With ``wait``, the store or one node has answered; a raft group may still be without a leader.

    Raises:
        UsageError: a bad argument, or the store's client library is not installed. Nothing was opened.
        Unavailable: no answer in time. The message says what went wrong.
        AuthenticationError: the store, or every node, refused this client.
        ProtocolError: something answered at every address, but no node of this version.
    """
    target = lookup.unwrap(target)
    by_environment = target is None
    if target is None and not (target := os.environ.get("TENURE_CONNECT", "").strip()):
        raise UsageError(
            "TENURE_CONNECT is not set", "set it, or give connect the addresses of the nodes or the URL of a store"
        )
    if isinstance(target, str) and lookup.is_url(target):
        from tenure.stores import connect as stores

        if secret is not None or tls is not None:
            raise UsageError(
                "secret and tls are for raft nodes", "a store takes its credentials and TLS settings from its URL"
            )
        return stores.connect(lookup.find(target, namespace), arguments.timeout_s(timeout), wait)
    if not names_nodes(target):
        from tenure.cluster.embedded import local

        # Each one is apart from all others, whatever the namespace.
        return local()
    if namespace is not None:
        raise UsageError("namespace is for stores", "on a raft group, use for_tenant or a prefix for your names")
    from tenure.cluster.client.connect import connect as connect_to_nodes

    if by_environment:
        secret, tls = _credentials(secret, tls)
    return connect_to_nodes(
        cast("Iterable[str]", target), secret=secret, tls=tls, timeout=timeout, role=role, wait=wait
    )


def _credentials(secret: Secret, tls: Tls | None) -> tuple[Secret, Tls | None]:
    """Return the secret and the files of TLS. What is None comes from the variables that the command line reads, too."""
    from tenure.cluster.net.secrets import read_secrets
    from tenure.cluster.net.tls import Tls

    if secret is None and (path := os.environ.get("TENURE_SECRET_FILE")):
        secret = read_secrets(path)
    files = {name: os.environ.get(name, "") for name in ("TENURE_TLS_CERT", "TENURE_TLS_KEY", "TENURE_TLS_CA")}
    if tls is None and any(files.values()):
        for name, file in files.items():
            if not file:
                raise UsageError(f"{name} is not set", f"TLS needs all of {', '.join(files)}")
        tls = Tls(*files.values())
    return secret, tls


def awaitable(start: Callable[P, Coordinator]) -> Callable[P, Coroutine[None, None, AsyncCoordinator]]:
    """Return the form for tasks of a function that opens a coordinator.

    It calls the function on a thread, which is not of the loop's executor: the loop and the interpreter would wait for that at their end.
    """

    @functools.wraps(start)
    async def started(*args: P.args, **kwargs: P.kwargs) -> AsyncCoordinator:
        making: concurrent.futures.Future[Coordinator] = concurrent.futures.Future()

        def run() -> None:
            try:
                made = start(*args, **kwargs)
            except BaseException as error:
                with contextlib.suppress(concurrent.futures.InvalidStateError):
                    making.set_exception(error)
                return
            try:
                making.set_result(made)
            except concurrent.futures.InvalidStateError:
                made.close(limit=0)

        threading.Thread(target=run, name="tenure-start", daemon=True).start()
        try:
            return (await asyncio.wrap_future(making)).aio
        except (asyncio.CancelledError, GeneratorExit):
            if not making.cancel() and making.exception() is None:
                making.result()._close_soon(0.0)
            raise

    started.__doc__ = (
        f"Await ``{start.__name__}``, with its arguments and errors, and get an ``AsyncCoordinator``.\n\n"
        "If the call is cancelled, the coordinator is closed as soon as it is there."
    )
    return started


connect_async = awaitable(connect)

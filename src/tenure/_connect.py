"""``tenure.connect``, which picks the backend for a target and opens a coordinator on it."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import os
from collections.abc import Callable, Coroutine, Generator, Iterable
from typing import TYPE_CHECKING, Any, ParamSpec, cast

from tenure._coordinator import AsyncCoordinator, Coordinator
from tenure._settings.arguments import connect_arguments
from tenure._settings.names import SETTINGS
from tenure._settings.parsers import is_raft_target
from tenure.core import arguments
from tenure.core.backend import TIMEOUT_S
from tenure.runtime import logs
from tenure.runtime.errors import Unavailable, UsageError
from tenure.runtime.forks import delaying_forks
from tenure.runtime.threads import DaemonThread
from tenure.stores import lookup

if TYPE_CHECKING:
    from tenure.cluster.net.discovery import Discover
    from tenure.cluster.net.secrets import Secret
    from tenure.cluster.net.tls import Tls

logger = logs.Logger(__name__)

P = ParamSpec("P")


def connect(
    target: str | Iterable[str] | object = None,
    *,
    discover: Discover = None,
    namespace: str | None = None,
    node_id: str | None = None,
    secret: Secret = None,
    tls: Tls | None = None,
    timeout: arguments.Seconds | None = None,
    role: str = "client",
    wait: bool = True,
) -> Coordinator:
    """Connect to a store such as PostgreSQL or Redis, or to remote Raft nodes.

    An argument that is left out comes from its ``TENURE_*`` variable, such as ``TENURE_NAMESPACE``, and ``secret`` from
    the file in ``TENURE_SECRET_FILE``. This never starts a node.

    It is safe to call this at import time, before a server forks its workers. Each process starts its own threads and
    connections on first use.

    Args:
        target: a store URL, ``"local"`` for ``tenure.local()``, or the addresses of Raft nodes
            (``"host:port,host:port"``, ``"unix:/path"``, or a sequence of addresses). List all nodes, because a client
            that knows only one loses its leases when that node fails. A URL may also be an object, such as pydantic's
            ``PostgresDsn`` or SQLAlchemy's ``engine.url``. Defaults to ``TENURE_CONNECT``, or else to the group
            that the variables of ``join`` describe.
        discover: instead of ``target``, where to find the replicas of a managed Raft group, as for ``join``.
        namespace: separates applications that share a store. Defaults to the one in the URL, or ``"default"``.
        node_id: the label that identifies this lease holder in listings and logs. Defaults to ``hostname:pid``.
            It must differ between replicas, or a strategy takes them for one candidate.
        secret: Raft only. The group's shared secret, or a mapping from roles to secrets, from which the client picks
            the entry for ``role``. While a secret is being changed, pass ``[new, old]`` in its place.
        tls: Raft only. This client's certificate and key, and the certificate authority, if the nodes have them.
        timeout: seconds (0.001 to 1 day) to wait for the first connection, 5 by default. It is also the default
            timeout of the coordinator's methods.
        role: ``"client"``, or ``"admin"`` for administrative methods such as ``revoke``. Stores ignore this and rely on
            the database account's permissions.
        wait: if False, return immediately, so that your application can start while the backend is down. Until it is
            reachable, methods raise ``Unavailable``, and leaders and schedules wait.

    Returns:
        A coordinator. With ``wait=True``, the store or at least one node has responded, although a Raft group may not
        have elected a leader yet.

    Raises:
        UsageError: an argument or variable is invalid, two of them select different backends, or the store's client
            library is not installed. Nothing was opened.
        Unavailable: the backend did not respond within ``timeout``.
        AuthenticationError: the store, or every Raft node, rejected the credentials.
        ProtocolError: every address responded, but none of them is a compatible tenure node.
    """
    given = {
        "target": lookup.unwrap(target), "discover": discover, "namespace": namespace, "node_id": node_id,
        "secret": secret, "tls": tls, "timeout": timeout,
    }  # fmt: skip
    try:
        return open_client(**connect_arguments(given, os.environ), role=role, wait=wait)
    except Unavailable as error:
        if not SETTINGS["LISTEN"].text_in(os.environ):
            raise
        hint = "TENURE_LISTEN is set, but connect() starts no node; call tenure.join() if this program should run one"
        raise Unavailable(error.detail, hint) from None


def open_client(
    target: object,
    *,
    discover: Discover = None,
    namespace: str | None = None,
    node_id: str | None = None,
    secret: Secret = None,
    tls: Tls | None = None,
    timeout: arguments.Seconds = TIMEOUT_S,
    role: str = "client",
    wait: bool = True,
) -> Coordinator:
    """Like ``connect``, but without reading any variable."""
    if node_id is not None:
        arguments.node_id(node_id)
    if isinstance(target, str) and lookup.is_url(target):
        with delaying_forks():
            from tenure.stores import connect as stores

        if secret is not None or tls is not None:
            raise UsageError(
                "secret and tls only apply to Raft nodes", "put a store's credentials and TLS settings in its URL"
            )
        store = lookup.find(target, namespace)
        return Coordinator(None, stores.opener(store, arguments.timeout_s(timeout), wait, node_id), node_id)
    if not is_raft_target(target):
        with delaying_forks():
            from tenure.cluster.local import open_local

        logger.warning_once(
            "backend.local hint='local' coordinates only this process, so every process is its own leader"
        )
        # Every local coordinator is already isolated from all others, so the namespace is ignored.
        return Coordinator(open_local(node_id))
    if namespace is not None:
        raise UsageError("namespace only applies to stores", "on a Raft group, use for_tenant or prefix your names")
    with delaying_forks():
        from tenure.cluster.client.connect import opener

    addresses = cast("Iterable[str]", target)
    return Coordinator(None, opener(addresses, secret, tls, timeout, role, wait, discover, node_id), node_id)


class Opening(Coroutine[Any, Any, AsyncCoordinator]):
    """A coroutine that opens a coordinator. Like a request of aiohttp, it also works in ``async with``."""

    def __init__(self, coroutine: Coroutine[Any, Any, AsyncCoordinator]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, AsyncCoordinator]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> AsyncCoordinator:
        self._opened = await self._coroutine
        return self._opened

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._opened.__aexit__(kind, error, trace)


def awaitable(start: Callable[P, Coordinator]) -> Callable[P, Opening]:
    """Return the asyncio version of a blocking function that opens a coordinator.

    The function runs on its own daemon thread rather than in the loop's executor, because the loop and the interpreter
    wait for executor threads when they shut down.
    """

    @functools.wraps(start)
    async def started(*args: P.args, **kwargs: P.kwargs) -> AsyncCoordinator:
        future: concurrent.futures.Future[Coordinator] = concurrent.futures.Future()

        def run() -> None:
            try:
                coordinator = start(*args, **kwargs)
            except BaseException as error:
                with contextlib.suppress(concurrent.futures.InvalidStateError):
                    future.set_exception(error)
                return
            try:
                future.set_result(coordinator)
            except concurrent.futures.InvalidStateError:
                coordinator.close(limit=0)

        DaemonThread("tenure-start", run).start()
        try:
            return (await asyncio.wrap_future(future)).aio
        except (asyncio.CancelledError, GeneratorExit):
            if not future.cancel() and future.exception() is None:
                future.result()._close_soon(0.0)
            raise

    @functools.wraps(start)
    def opening(*args: P.args, **kwargs: P.kwargs) -> Opening:
        return Opening(started(*args, **kwargs))

    opening.__doc__ = (
        f"The asyncio version of ``{start.__name__}``. It takes the same arguments and returns an ``AsyncCoordinator``."
        "\n\nAwait it, or use it in ``async with``. If that is cancelled, the coordinator is closed once it has opened."
    )
    return opening


connect_async = awaitable(connect)

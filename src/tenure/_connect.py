"""Opens coordinators. This is the only part of the library that knows which backends exist."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import threading
from collections.abc import Callable, Coroutine
from typing import ParamSpec

from tenure.cluster.client.connect import connect as connect
from tenure.cluster.embedded import join as join
from tenure.cluster.embedded import local as local
from tenure.cluster.net.secrets import SECRETS_FILE_MAX_BYTES as SECRETS_FILE_MAX_BYTES
from tenure.cluster.net.secrets import Secrets as Secrets
from tenure.cluster.net.secrets import parse_secrets as parse_secrets
from tenure.cluster.net.tls import Tls as Tls
from tenure.cluster.shared_node import join_or_connect
from tenure.core.coordinator import AsyncCoordinator, Coordinator

P = ParamSpec("P")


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
join_async = awaitable(join)
join_or_connect_async = awaitable(join_or_connect)


def local_async(*, node_id: str | None = None) -> AsyncCoordinator:
    """Make a coordinator of this process alone, as ``tenure.local`` does. There is nothing to await."""
    return local(node_id=node_id).aio

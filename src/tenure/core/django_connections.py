"""Inspects Django's database connections, if the application has imported Django."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


def django_connections() -> list[Any]:
    """Return the Django connections that this thread has used, in settings order. Empty outside a Django project."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def is_in_atomic(connection: Any) -> bool:
    """Return whether a connection is in an ``atomic`` block other than those that ``TestCase`` wraps tests in."""
    return not all(block._from_testcase for block in connection.atomic_blocks) and bool(connection.in_atomic_block)


def has_own_django_thread() -> bool:
    """Return whether the current task runs its Django queries on a dedicated thread, as an ASGI request does."""
    bridge = sys.modules.get("asgiref.sync")
    return bridge is not None and bridge.SyncToAsync.thread_sensitive_context.get(None) is not None


def has_waiting_django_thread() -> bool:
    """Return whether the current task was called through ``async_to_sync``, whose thread runs its Django queries."""
    bridge = sys.modules.get("asgiref.sync")
    return bridge is not None and getattr(bridge.AsyncToSync.executors, "current", None) is not None


async def on_django_thread(function: Callable[[], T], *, is_async: bool) -> T:
    """Call ``function`` on the thread that owns the Django connections, using ``sync_to_async`` from asyncio code."""
    result: T = await sys.modules["asgiref.sync"].sync_to_async(function)() if is_async else function()
    return result

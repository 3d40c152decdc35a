"""Rolls back transactions that a job function leaves open, so that they do not leak into the next run."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator

from asgiref.sync import sync_to_async
from django.db import Error, connections

from tenure.runtime.errors import UsageError


@contextlib.contextmanager
def rollback_open_transactions() -> Iterator[None]:
    """Roll back transactions that the block leaves open. Those opened earlier, as by a test, are left alone."""
    before = _in_transaction()
    try:
        yield
    finally:
        unfinished = _roll_back(before)
    _check_finished(unfinished)


@contextlib.asynccontextmanager
async def rollback_open_transactions_async() -> AsyncIterator[None]:
    before = await sync_to_async(_in_transaction)()
    try:
        yield
    finally:
        unfinished = await sync_to_async(_roll_back)(before)
    _check_finished(unfinished)


def _in_transaction() -> set[str]:
    return {
        each.alias
        for each in connections.all(initialized_only=True)
        if each.in_atomic_block or (each.connection is not None and each.autocommit != each.settings_dict["AUTOCOMMIT"])
    }


def _roll_back(except_for: set[str]) -> list[str]:
    """Roll back and discard each connection that has an open transaction.

    Returns the aliases of the databases that were still inside an ``atomic`` block. The connections are discarded
    because Django cannot reset a connection inside such a block.
    """
    unfinished = []
    for alias in sorted(_in_transaction() - except_for):
        connection = connections[alias]
        del connections[alias]
        if connection.in_atomic_block:
            unfinished.append(alias)
        # Closing alone is not enough, because Django keeps an in-memory SQLite database open.
        for end in (connection._rollback, connection.close):
            with contextlib.suppress(Error):
                end()
    return unfinished


def _check_finished(unfinished: list[str]) -> None:
    if unfinished:
        raise UsageError(
            f"the function returned inside an atomic block of database {unfinished[0]!r}, so its writes were rolled "
            "back",
            "use transaction.atomic in a with statement or as a decorator",
        )

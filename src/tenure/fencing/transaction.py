"""Checks a lease inside your own PostgreSQL transaction."""

from __future__ import annotations

from typing import Any, Final

from tenure.core.errors import UsageError, fenced_error
from tenure.core.lease import AsyncLease, Lease

_IN_TRANSACTION: Final = 2


def fence(connection: Any, lease: Lease | AsyncLease) -> None:
    """Check that the lease is still held, and keep anyone from taking it over while the current transaction is open.

    The coordinator must keep its leases in the same database. Your tables need no column for the token.
    The transaction is aborted if it stays idle for longer than the lease time, or if the lease expires and a successor wants it.
    With ``REPEATABLE READ`` or ``SERIALIZABLE``, call this first, because a grant after the snapshot causes a serialization failure.

    Args:
        connection: a blocking connection of psycopg, a ``Connection`` or ``Session`` of SQLAlchemy, or a connection of Django.
        lease: what the coordinator granted.

    Raises:
        FencedError: the lease is over. The transaction is aborted.
        UsageError: the lease is not kept in PostgreSQL, or the connection is in no transaction.
    """
    promises = lease._backend.promises
    if not promises.fence_in_transaction:
        raise UsageError(
            f"fence does not work on {promises.store}", "keep the leases in this database, or use fenced_sql"
        )
    # Names and namespaces have no quotes. A token of 0 makes the server abort the transaction of a holder that knows of its loss.
    granted = lease._fencing()
    token = granted.token if granted is not None and granted.remaining() else 0
    sql = f"SELECT tenure_fence('{lease.name}', {token}, '{promises.namespace}', {round(lease.lease_time * 1000)})"
    try:
        driver = _execute(connection, sql)
    except Exception as error:
        if "tenure_fence refused" in str(error):
            raise fenced_error("fence", "", lease.name, lease.token) from error
        raise
    # The first form is asyncpg's.
    if not (
        driver.is_in_transaction()
        if hasattr(driver, "is_in_transaction")
        else driver.info.transaction_status == _IN_TRANSACTION
    ):
        raise UsageError(
            "fence protects nothing outside a transaction",
            "begin one first, as with atomic() or connection.transaction()",
        )


def _execute(connection: Any, sql: str) -> Any:
    """Returns the driver's own connection."""
    if hasattr(connection, "__aenter__"):
        raise UsageError("fence takes a blocking connection", "with SQLAlchemy: await session.run_sync(fence, lease)")
    if hasattr(connection, "get_bind"):
        connection = connection.connection()
    if hasattr(connection, "exec_driver_sql"):
        connection.exec_driver_sql(sql).close()
        return connection.connection.driver_connection
    with connection.cursor() as cursor:
        cursor.execute(sql)
    return connection.connection if hasattr(connection, "in_atomic_block") else connection

"""The SQL for the ``tenure_outbox`` table, through which an application submits runs in its own transactions."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from tenure.core.backend import OUTBOX_LIST, OutboxRow
from tenure.stores.providers.postgresql.connection import Rows
from tenure.stores.providers.postgresql.epoch import ESTABLISH
from tenure.stores.providers.postgresql.schema import CURRENT_EPOCH, DATABASE_OID, IS_WAITING
from tenure.stores.store import WAITING_LIST

# The server's start time is included because a physical copy has the same object ids as the original database.
# to_regclass() would raise an error if the application's role has no access to the schema.
_IDENTITY: Final = f"""SELECT concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint,
    {DATABASE_OID},
    (SELECT oid FROM pg_class WHERE relname = 'tenure_outbox' AND relnamespace = to_regnamespace('tenure')))"""
# The application's transaction must not notify. PostgreSQL commits such transactions one at a time, each with its own
# sync, and refuses to prepare them for a two-phase commit.
_INSERT: Final = """INSERT INTO tenure.tenure_outbox (namespace, job, value)
    SELECT ?, ?, unnest(string_to_array(?, chr(10)))"""
# This writes to no table, so its commit does not wait for the disk.
_WAKE: Final = f"""SELECT pg_notify(client, '{WAITING_LIST} {OUTBOX_LIST}') FROM (
    SELECT client FROM tenure.tenure_waiting WHERE namespace = $1 AND list = '{OUTBOX_LIST}' AND {IS_WAITING}
    ORDER BY joined DESC LIMIT 1) newest"""
_SELECT: Final = f"SELECT id, job, extract(epoch FROM written), value, ({CURRENT_EPOCH}) FROM tenure.tenure_outbox"
_ROWS: Final = f"{_SELECT} WHERE namespace = $1 AND id > $2 ORDER BY id LIMIT $3"
_ROWS_WITH: Final = f"{_SELECT} WHERE namespace = $1 AND job = $2 AND strpos(value, $3) > 0 ORDER BY id LIMIT $4"
_DELETE: Final = f"""DELETE FROM tenure.tenure_outbox
    WHERE namespace = $1 AND id = ANY (string_to_array($2, ',')::bigint[]) AND ({CURRENT_EPOCH}) = $3"""
_BACKLOG: Final = (
    "SELECT job, count(*), extract(epoch FROM min(written)) FROM tenure.tenure_outbox WHERE namespace = $1 GROUP BY job"
)


class PostgresOutbox:
    """The PostgreSQL implementation of ``Outbox``.

    ``run`` is a function that takes a statement, a deadline and parameters, and executes it on a pooled connection.
    """

    identity_query = _IDENTITY

    def __init__(self, namespace: str, run: Callable[..., Rows]) -> None:
        self._namespace = namespace
        self._run = run

    def insertion(self, job: str, values: Sequence[str]) -> tuple[str, ...]:
        return _INSERT, self._namespace, job, "\n".join(values)

    def wake(self, timeout: float) -> None:
        self._run(_WAKE, time.monotonic() + timeout, self._namespace)

    def identity(self, timeout: float) -> str:
        return str(self._run(_IDENTITY, time.monotonic() + timeout)[0][0].decode())

    def rows(self, after: int, limit: int, timeout: float) -> list[OutboxRow]:
        return self._select(_ROWS, timeout, str(after), str(limit))

    def rows_with(self, job: str, text: str, limit: int, timeout: float) -> list[OutboxRow]:
        return self._select(_ROWS_WITH, timeout, job, text, str(limit))

    def _select(self, statement: str, timeout: float, *parameters: str) -> list[OutboxRow]:
        deadline = time.monotonic() + timeout
        while (rows := self._run(statement, deadline, self._namespace, *parameters)) and not rows[0][-1]:
            self._run(ESTABLISH, deadline)
        return [
            OutboxRow(int(id), job.decode(), float(written), value, epoch.decode())
            for id, job, written, value, epoch in rows
        ]

    def delete(self, ids: Sequence[int], epoch: str, timeout: float) -> None:
        self._run(_DELETE, time.monotonic() + timeout, self._namespace, ",".join(map(str, ids)), epoch)

    def backlog(self, timeout: float) -> dict[str, tuple[int, float]]:
        rows = self._run(_BACKLOG, time.monotonic() + timeout, self._namespace)
        return {job.decode(): (int(count), float(oldest)) for job, count, oldest in rows}

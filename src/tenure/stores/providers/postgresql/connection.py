"""A PostgreSQL connection that cancels a statement on the server when its deadline passes.

It uses psycopg's low-level ``pq`` module, because the high-level API cannot stop waiting for an unresponsive server.
"""

from __future__ import annotations

import contextlib
import re
import select
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final
from urllib.parse import quote, unquote

from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.threads import DaemonThread
from tenure.stores.providers._urls import split

with extra("postgresql"):
    import psycopg
    from psycopg.conninfo import conninfo_to_dict
    from psycopg.pq import ConnStatus, DiagnosticField, ExecStatus, TransactionStatus

CANCEL_TIMEOUT_S: Final = 1.0
# The server function that emits a warning when a commit's wait for the synchronous standby is cancelled.
_STANDBY_WAIT: Final = b"SyncRepWaitForLSN"
_CANCEL_ATTEMPTS: Final = 2
_CANCEL_RESPONSE_S: Final = 0.1
# Older libpq versions can leave part of a large TLS record in a buffer that ``poll`` cannot see, so wake up regularly.
_POLL_MS: Final = 20
# URL parameters that are specific to Prisma, Supabase or asyncpg, and are ignored.
_IGNORED_PARAMETERS: Final = re.compile(
    r"(pgbouncer|connection_limit|pool_timeout|command_timeout|supa|(prepared_)?statement_cache_size)="
)
# The SQLSTATE classes that guarantee a rollback. Other errors, such as a cancellation, can also arrive after the
# procedure has committed.
_ROLLED_BACK: Final = ("0A", "22", "23", "25", "2D", "3F", "40", "42", "55")

Rows = list[list[Any]]


class RolledBack(Unavailable):
    """The server rolled back the statement. ``state`` is the SQLSTATE code."""

    state = ""


class Cancelled(TimeoutError):
    """A statement timed out and was cancelled. Its outcome is unknown, but the connection can be reused."""


def parse_url(url: str) -> dict[str, Any]:
    """Convert a URL written for psql, SQLAlchemy or another driver to libpq connection options."""
    found = split(url.replace(" ", "%20"))
    parameters = []
    hosts = []
    for parameter in found.parameters:
        if parameter.startswith("host="):
            hosts.append(unquote(parameter.removeprefix("host=")))
        elif parameter.startswith("options=") and "%20" not in parameter:
            # SQLAlchemy and urlencode encode a space as a plus sign, which libpq does not decode.
            parameters.append(parameter.replace("+", "%20"))
        elif not _IGNORED_PARAMETERS.match(parameter):
            # asyncpg uses ``ssl`` instead of ``sslmode``. libpq already understands ``ssl=true``.
            parameters.append(re.sub("^ssl=(?!true$)", "sslmode=", parameter))
    query = "&".join([*parameters, *_host_parameters(hosts)])
    try:
        return conninfo_to_dict(f"postgresql{found.base[len(found.scheme) :]}?{query}")
    except psycopg.Error as error:
        raise UsageError(
            f"cannot parse the PostgreSQL URL: {str(error).strip()}", "use a connection URI that psql accepts"
        ) from None


def _host_parameters(hosts: list[str]) -> list[str]:
    """Convert SQLAlchemy's multi-host syntax, ``host=a:1&host=b:2``, to libpq's ``host=a,b&port=1,2``."""
    found = [re.fullmatch(r"([^:/,]+):(\d+)", host) for host in hosts]
    names = ",".join(each[1] if each else host for each, host in zip(found, hosts, strict=True))
    ports = ",".join(each[2] if each else "" for each in found)
    parameters = []
    if hosts:
        parameters.append(f"host={quote(names, safe='')}")
    if any(found):
        parameters.append(f"port={ports}")
    return parameters


def _login_hint(message: str) -> str:
    """Return advice if the server has refused the login. By default, the message covers tries with and without TLS."""
    if re.search("authentication failed|no password supplied", message):
        return "check the user and the password"
    if not re.search("no pg_hba.conf entry|pg_hba.conf rejects", message):
        return ""
    rules = "check that the server's pg_hba.conf admits this host, user and database"
    if re.search("SSL encryption|SSL on", message):
        return rules
    return f"the connection was not encrypted, so use sslmode=require if the server needs TLS, or {rules}"


class PostgresConnection:
    """A connection for use by one thread at a time. Close it after any error except ``RolledBack`` or ``Cancelled``.

    Args:
        options: the libpq connection options.
        closing: an event that cancels the running statement when it is set.
    """

    def __init__(self, options: dict[str, Any], closing: threading.Event) -> None:
        try:
            self._connection = psycopg.connect(**options, autocommit=True, prepare_threshold=None)
        except psycopg.OperationalError as error:
            if hint := _login_hint(str(error)):
                raise AuthenticationError(" ".join(str(error).split()), hint) from None
            raise
        self._closing = closing
        self._pq = self._connection.pgconn
        self._poll = select.poll()
        # The handler must not refer to self, because a reference cycle would delay the cleanup of an unclosed
        # connection.
        notices: list[bytes | None] = []
        self._notice_sources = notices
        self._pq.notice_handler = lambda notice: notices.append(notice.error_field(DiagnosticField.SOURCE_FUNCTION))
        self.backend_pid = self._pq.backend_pid

    def execute(self, sql: str, values: Sequence[str | bytes], deadline: float) -> Rows:
        """Run ``sql`` as one transaction, and return the rows of its last statement as bytes.

        Raises:
            RolledBack: the transaction had no effect. After any other error, the outcome is unknown.
        """
        self._notice_sources.clear()
        if values:
            self._pq.send_query_params(sql.encode(), [v if isinstance(v, bytes) else v.encode() for v in values])
        else:
            self._pq.send_query(sql.encode())
        try:
            result = self._last_result(lambda: time.monotonic() > deadline or self._closing.is_set())
        except TimeoutError as error:
            # If the commit was waiting for a standby, that standby may have been promoted, so force a reconnect.
            if self._cancel() and _STANDBY_WAIT not in self._notice_sources:
                raise Cancelled(*error.args) from None
            raise
        if _STANDBY_WAIT in self._notice_sources:
            raise ConnectionError("the commit was cancelled while it waited for a synchronous standby")
        if result.status == ExecStatus.FATAL_ERROR:
            raise _error(result)
        return [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]

    def notifications(self, wait_s: float) -> Iterator[str]:
        """Yield the payloads that have arrived, then wait up to ``wait_s`` seconds for more input."""
        while (notification := self._pq.notifies()) is not None:
            yield notification.extra.decode("ascii", "replace")
        self._wait(select.POLLIN, wait_s * 1000)

    def close(self) -> None:
        self._connection.close()

    def _wait(self, events: int, milliseconds: float) -> None:
        self._poll.register(self._pq.socket, events)
        self._poll.poll(milliseconds)
        self._pq.consume_input()

    def _last_result(self, expired: Callable[[], bool], cancelled: bool = False) -> Any:
        pq = self._pq
        last = None
        while True:
            while (sending := pq.flush()) or pq.is_busy():
                self._wait(select.POLLIN | select.POLLOUT if sending else select.POLLIN, _POLL_MS)
                if expired() and pq.is_busy():
                    raise TimeoutError("timed out waiting for a response")
            if (result := pq.get_result()) is None:
                break
            failed = result.status == ExecStatus.FATAL_ERROR and not cancelled
            if failed and not isinstance(error := _error(result), RolledBack):
                raise error
            last = result
        if last is None or pq.status != ConnStatus.OK:
            raise ConnectionError("the connection was lost")
        return last

    def _cancel(self) -> bool:
        """Cancel the running statement, and return whether the connection can be reused.

        Closing the connection is not enough, because the server does not notice that while it waits for a lock or a
        standby. The connection stays open until the server responds, since PgBouncer only forwards cancel requests for
        connected clients. The request is repeated because the server ignores it if it arrives before the statement.
        """
        with contextlib.suppress(psycopg.Error, OSError, RuntimeError):
            for _ in range(_CANCEL_ATTEMPTS):
                self._request_cancel()
                if self._responds_within(_CANCEL_RESPONSE_S):
                    return self._pq.transaction_status == TransactionStatus.IDLE
        return False

    def _responds_within(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        with contextlib.suppress(TimeoutError):
            self._last_result(lambda: time.monotonic() > deadline, cancelled=True)
            return True
        return False

    def _request_cancel(self) -> None:
        if psycopg.capabilities.has_cancel_safe():
            self._connection.cancel_safe(timeout=CANCEL_TIMEOUT_S)
        elif psycopg.pq.__impl__ == "python":
            # Before libpq 17, a cancel request blocks without a timeout, so it runs on a thread. Only psycopg's pure
            # Python implementation releases the GIL during the call.
            thread = DaemonThread("tenure-cancel", _send, self._pq.get_cancel())
            thread.start()
            thread.join(CANCEL_TIMEOUT_S)
            if thread.is_alive():
                raise TimeoutError


def _send(request: psycopg.pq.abc.PGcancel) -> None:
    with contextlib.suppress(psycopg.Error):
        request.cancel()


def _error(result: psycopg.pq.abc.PGresult) -> Exception:
    message = result.error_message.decode("utf-8", "replace").partition("\n")[0]
    state = (result.error_field(DiagnosticField.SQLSTATE) or b"").decode()
    if result.error_field(DiagnosticField.SEVERITY_NONLOCALIZED) != b"ERROR" or not state.startswith(_ROLLED_BACK):
        return ConnectionError(message)
    error = RolledBack(message)
    error.state = state
    return error

"""A connection pool for adapters whose client library does not provide a suitable one."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from tenure.runtime.errors import CoordinationError, Unavailable
from tenure.runtime.forks import delaying_forks

# The error messages with which PostgreSQL, PgBouncer, Redis and MySQL refuse a new connection. They do not count as an
# outage, because the server still serves its existing clients.
_CONNECTION_REFUSED: Final = re.compile(
    "too many (connections|clients)|remaining connection slots|not permitted to log in|no more connections allowed"
    "|max number of clients|max_user_connections",
    re.IGNORECASE,
)

# A driver that takes longer to connect is waiting for a server that does not respond.
FORK_DELAY_S: Final = 1.0

C = TypeVar("C")


def connecting() -> contextlib.AbstractContextManager[None]:
    """Delay forks while a driver connects, because it then imports modules, looks up names and uses OpenSSL."""
    return delaying_forks(FORK_DELAY_S)


def timeout_per_host(timeout: float, hosts: int) -> float:
    """Return the timeout for each of several hosts, so that one unresponsive host leaves time to try the others."""
    return max(timeout / hosts, min(timeout, 1.0))


class Connections(Generic[C]):
    """A thread-safe connection pool that opens a new connection only when none is idle.

    Args:
        connect: a function that opens a connection, given a timeout in seconds.
        disconnect: a function that closes a connection.
    """

    def __init__(self, connect: Callable[[float], C], disconnect: Callable[[C], object]) -> None:
        self._connect = connect
        self._disconnect = disconnect
        self._lock = threading.Lock()
        self._idle: list[C] = []
        self.closed = False

    @contextlib.contextmanager
    def lend(self, timeout: float) -> Iterator[C]:
        """Check out a connection for the duration of a ``with`` block.

        If the block raises, this connection and all idle ones are closed, because the server may have restarted.

        Raises:
            Unavailable: a connection could not be opened, so nothing was sent.
        """
        connection = self._take(timeout)
        try:
            yield connection
        except BaseException:
            self._drop(connection)
            raise
        with self._lock:
            self._idle.append(connection)
        if self.closed:
            self._drop()

    def trim(self) -> None:
        """Close all idle connections except the one that was used last."""
        self._drop(keep=1)

    def close(self) -> None:
        """Close the idle connections now, and the others when they are returned to the pool."""
        self.closed = True
        self._drop()

    def _take(self, timeout: float) -> C:
        with self._lock:
            if self._idle:
                return self._idle.pop()
        try:
            with connecting():
                return self._connect(timeout)
        except CoordinationError:
            raise
        except Exception as error:
            failure = Unavailable(str(error) or type(error).__name__)
            failure.answered = _CONNECTION_REFUSED.search(failure.detail) is not None
            raise failure from None

    def _drop(self, *lent: C, keep: int = 0) -> None:
        with self._lock:
            surplus = max(0, len(self._idle) - keep)
            idle = self._idle[:surplus]
            self._idle = self._idle[surplus:]
        for connection in (*lent, *idle):
            with contextlib.suppress(Exception):
                self._disconnect(connection)

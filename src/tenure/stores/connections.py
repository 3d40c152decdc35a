"""A pool of connections, for providers whose client library has none that fits."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from tenure.core.errors import CoordinationError, Unavailable

# How PostgreSQL, PgBouncer, Redis and MySQL refuse one more client. They keep serving the others, so that is not an outage.
_TURNED_AWAY: Final = re.compile(
    "too many (connections|clients)|remaining connection slots|not permitted to log in|no more connections allowed"
    "|max number of clients|max_user_connections",
    re.IGNORECASE,
)

C = TypeVar("C")


def share(timeout: float, hosts: int) -> float:
    """The seconds for one of several hosts. A host that hangs must leave time for the others."""
    return max(timeout / hosts, min(timeout, 1.0))


class Connections(Generic[C]):
    """Lends each connection to one thread at a time. It opens one only if none is idle.

    Args:
        connect: opens a connection within the given seconds.
        disconnect: closes one.
    """

    def __init__(self, connect: Callable[[float], C], disconnect: Callable[[C], object]) -> None:
        self._connect = connect
        self._disconnect = disconnect
        self._lock = threading.Lock()
        self._idle: list[C] = []
        self.closed = False

    @contextlib.contextmanager
    def lend(self, timeout: float) -> Iterator[C]:
        """Lend a connection. An error in the block closes it, and the idle ones too: the server may have restarted.

        Raises:
            Unavailable: no connection could be opened, so nothing was sent.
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
        """Close the idle connections now, and the others when they come back."""
        self.closed = True
        self._drop()

    def _take(self, timeout: float) -> C:
        with self._lock:
            if self._idle:
                return self._idle.pop()
        try:
            return self._connect(timeout)
        except CoordinationError:
            raise
        except Exception as error:
            failure = Unavailable(str(error) or type(error).__name__)
            failure.answered = _TURNED_AWAY.search(failure.detail) is not None
            raise failure from None

    def _drop(self, *lent: C, keep: int = 0) -> None:
        with self._lock:
            surplus = max(0, len(self._idle) - keep)
            idle, self._idle = self._idle[:surplus], self._idle[surplus:]
        for connection in (*lent, *idle):
            with contextlib.suppress(Exception):
                self._disconnect(connection)

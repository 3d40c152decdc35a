"""Floods nodes with thousands of malicious connections, replacing each one that a node closes."""

from __future__ import annotations

import itertools
import socket
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from tenure.cluster.protocol.codec import frame, pack
from tenure.cluster.protocol.limits import PROTOCOL_VERSION
from tenure.runtime.env import boot_clock
from tests.cluster.net.attackers import call

TICK_S = 0.1
ENDS_WITHIN_S = 60.0


class ConnectionFlood:
    """Runs attackers in background threads.

    Attributes:
        completed: the number of attackers of each kind that completed their attack.
        disconnected: the number of attackers of each kind that the node disconnected first.
        faults: any unexpected errors in the attacker threads.
    """

    def __init__(self) -> None:
        self.completed: Counter[str] = Counter()
        self.disconnected: Counter[str] = Counter()
        self.faults: list[str] = []
        self._counting = threading.Lock()
        self._over = threading.Event()
        self._open: list[socket.socket] = []
        self._leading: list[threading.Thread] = []
        self._flooding: list[threading.Thread] = []

    @contextmanager
    def running(self) -> Iterator[ConnectionFlood]:
        """Stop all attackers and close their sockets when the block exits."""
        try:
            yield self
        finally:
            self._over.set()
            for thread in (*self._leading, *self._flooding):
                thread.join(ENDS_WITHIN_S)
            for caller in self._open:
                caller.close()

    def lead(self, what: str, make: Callable[[], socket.socket]) -> None:
        """Start a single attacker that stays connected until the end.

        It tries again if it is turned away, because a node cannot tell it from the flood that shares its address.
        """

        def work() -> None:
            while (caller := self._one(what, make)) is None:
                if self._over.wait(TICK_S):
                    return
            self._open.append(caller)

        self._start(self._leading, what, work)

    def threads(self) -> set[int]:
        """Return the native thread ids of the attackers."""
        return {thread.native_id for thread in (*self._leading, *self._flooding) if thread.native_id is not None}

    def wait(self) -> None:
        """Wait until all attackers started by ``lead`` have completed their attack."""
        for thread in self._leading:
            thread.join(ENDS_WITHIN_S)
            assert not thread.is_alive(), f"{thread.name} is not done"

    def flood(self, what: str, makes: Sequence[Callable[[], socket.socket]], per_s: int, most: int) -> None:
        """Open ``most`` connections, then ``per_s`` new ones per second, cycling through ``makes``.

        The oldest connections are closed so that at most ``most`` remain open.
        """
        ways = itertools.cycle(makes)

        def work() -> None:
            callers: deque[socket.socket] = deque()
            count, called_at = most, boot_clock()
            try:
                while not self._over.is_set():
                    for _ in range(count):
                        caller = self._one(what, next(ways))
                        if caller is not None:
                            callers.append(caller)
                    while len(callers) > most:
                        callers.popleft().close()
                    self._over.wait(TICK_S)
                    # Use the elapsed time, so that a delayed thread catches up.
                    count = min(most, round(per_s * (boot_clock() - called_at)))
                    called_at = boot_clock()
            finally:
                for caller in callers:
                    caller.close()

        self._start(self._flooding, what, work)

    def drip(self, address: str, count: int) -> None:
        """Keep ``count`` connections open that each send their hello one byte at a time."""
        hello = frame(pack(["tenure", PROTOCOL_VERSION, "client", b"", "x" * 200, b"I" * 16, b"N" * 32, {}, 1]))

        def work() -> None:
            callers: dict[socket.socket, int] = {}
            try:
                while not self._over.wait(TICK_S):
                    # Add connections gradually, so that a slow node does not fall permanently behind.
                    for _ in range(min(count - len(callers), count // 10)):
                        caller = self._one("drip", lambda: call(address))
                        if caller is not None:
                            callers[caller] = 0
                    for caller, at in list(callers.items()):
                        try:
                            caller.sendall(hello[at : at + 1])
                            callers[caller] = at + 1
                        except OSError:
                            caller.close()
                            del callers[caller]
            finally:
                for caller in callers:
                    caller.close()

        self._start(self._flooding, "drip", work)

    def _one(self, what: str, make: Callable[[], socket.socket]) -> socket.socket | None:
        with suppress(ConnectionError):
            caller = make()
            self._count(self.completed, what)
            return caller
        self._count(self.disconnected, what)
        return None

    def _count(self, counts: Counter[str], what: str) -> None:
        with self._counting:
            counts[what] += 1

    def _start(self, among: list[threading.Thread], what: str, work: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                work()
            except Exception as error:
                self.faults.append(f"{what}: {error!r}")

        thread = threading.Thread(target=guarded, name=what)
        among.append(thread)
        thread.start()

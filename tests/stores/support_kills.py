"""Fault tests shared by all adapters: three processes compete for one lease while processes and servers are killed."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.stores.support_servers import Server
from tests.support import eventually

PROGRAM = Path(__file__).with_name("program_holder.py")
PATIENCE_S = 60.0
HOLDERS = 3


class Note(NamedTuple):
    at: float
    token: int
    pid: int


class Holders:
    """Processes that compete for one lease, and the timestamps that they log while holding it."""

    def __init__(self, url: str, directory: Path, stack: contextlib.ExitStack) -> None:
        self._url, self._stack, self._path = url, stack, directory / "notes"
        self._path.touch()
        for _ in range(HOLDERS):
            self.start()

    def start(self) -> None:
        process = self._stack.enter_context(subprocess.Popen([sys.executable, PROGRAM, self._url, self._path]))
        self._stack.callback(process.kill)

    def notes(self) -> list[Note]:
        lines = [line.split() for line in self._path.read_text().split("\n")[:-1]]
        return sorted(Note(float(at), int(token), int(pid)) for at, token, pid in lines)

    def await_next(self) -> Note:
        known = {note.token for note in self.notes()}
        eventually(lambda: {note.token for note in self.notes()} - known, PATIENCE_S, "the lease is granted again")
        return self.notes()[-1]

    def await_all(self) -> None:
        """Wait until every process has held the lease with a new token."""
        known = {note.token for note in self.notes()}
        eventually(
            lambda: len({note.pid for note in self.notes() if note.token not in known}) == HOLDERS,
            PATIENCE_S,
            "every process has held the lease again",
        )

    def check(self) -> None:
        notes = self.notes()
        tokens = [note.token for note in notes]
        assert tokens == sorted(tokens), "a holder kept working after its successor started, or a token decreased"
        assert len({(note.token, note.pid) for note in notes}) == len(set(tokens)), "two processes had one token"


def check_mutual_exclusion(
    url: str,
    directory: Path,
    restart: Callable[[], object] | None,
    while_freezing: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
) -> None:
    """Check mutual exclusion while holders are killed and frozen, and the server is restarted.

    ``restart`` kills the server and starts it again at the same URL. A store that can lose writes needs a short
    ``grace``. A holder is frozen inside the block of ``while_freezing``.
    """
    with contextlib.ExitStack() as stack:
        holders = Holders(url, directory, stack)
        os.kill(holders.await_next().pid, signal.SIGKILL)
        holders.start()
        frozen = holders.await_next().pid
        with while_freezing():
            os.kill(frozen, signal.SIGSTOP)
            os.waitid(os.P_PID, frozen, os.WSTOPPED)
        holders.await_next()
        os.kill(frozen, signal.SIGCONT)
        if restart is not None:
            # Let every process connect first. One that has never connected may mistake a starting server's rejection
            # for a permanent authentication error.
            holders.await_all()
            restart()
        holders.await_all()
    holders.check()


def check_leader_failover(
    members: Sequence[Server], leads: Callable[[Any], bool], url: Callable[[str], str], directory: Path
) -> None:
    """Kill the leader of a running cluster under load, let it rejoin, and kill the next leader too.

    Args:
        members: the servers.
        leads: a function that returns whether a member is the leader.
        url: a function that builds the store URL from the members' addresses. The initial leader is listed first, so
            that all processes use it.
        directory: where the holders write their log.
    """

    def leader() -> Server:
        found: list[Server] = []

        def elected() -> bool:
            with contextlib.suppress(Exception):
                found[:] = filter(leads, members)
            return len(found) == 1

        eventually(elected, PATIENCE_S, "the cluster has one leader")
        return found[0]

    first = leader()
    hosts = ",".join(f"127.0.0.1:{each.port}" for each in sorted(members, key=lambda each: each is not first))
    with contextlib.ExitStack() as stack:
        holders = Holders(url(hosts), directory, stack)
        holders.await_all()
        first.stop()
        holders.await_all()
        first.start()
        leader().stop()
        holders.await_all()
    holders.check()

"""The test that every provider passes against its real server: three processes on one name, under kills, freezes and a restart."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.support import eventually

PROGRAM = Path(__file__).with_name("program_holder.py")
PATIENCE_S = 30.0


class Note(NamedTuple):
    at: float
    token: int
    pid: int


def one_holder_at_a_time(url: str, directory: Path, restart: Callable[[], object] | None) -> None:
    """``restart`` kills the server and starts it again at the same URL. Give a store that can forget a short ``grace``."""
    path = directory / "notes"
    path.touch()

    def notes() -> list[Note]:
        lines = [line.split() for line in path.read_text().split("\n")[:-1]]
        return sorted(Note(float(at), int(token), int(pid)) for at, token, pid in lines)

    def next_holder() -> Note:
        known = {note.token for note in notes()}
        eventually(lambda: any(note.token not in known for note in notes()), PATIENCE_S, "the name is granted again")
        return notes()[-1]

    with contextlib.ExitStack() as stack:

        def start() -> None:
            process = stack.enter_context(subprocess.Popen([sys.executable, str(PROGRAM), url, str(path)]))
            stack.callback(process.kill)

        for _ in range(3):
            start()
        os.kill(next_holder().pid, signal.SIGKILL)
        start()
        frozen = next_holder().pid
        os.kill(frozen, signal.SIGSTOP)
        next_holder()
        os.kill(frozen, signal.SIGCONT)
        if restart is not None:
            next_holder()
            restart()
        thawed = notes()[-1].at
        eventually(
            lambda: len({note.pid for note in notes() if note.at > thawed}) == 3,
            PATIENCE_S,
            "all three have held the name since",
        )
    tokens = [note.token for note in notes()]
    assert tokens == sorted(tokens), "a holder worked after its successor had begun, or a token fell"
    assert len({(note.token, note.pid) for note in notes()}) == len(set(tokens)), "two processes had one token"

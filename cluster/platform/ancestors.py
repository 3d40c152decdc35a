"""Tells a process whether it descends from one that had joined a replica when it started its child.

This uses the environment, because that reaches forked and spawned children alike. A server that replaces itself, as
gunicorn does on SIGUSR2, passes on its original environment, and so its replacement does not count as a descendant.
"""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tenure.runtime.forks import PerProcess

# Has a word "replica:pid" for each call of ``join`` whose coordinator is open.
VARIABLE: Final = "_TENURE_JOINED"
_lock: Final = PerProcess(threading.Lock)


def _replica(directory: str) -> str:
    return hashlib.sha256(os.fsencode(os.path.realpath(directory))).hexdigest()[:16]


def _words() -> list[str]:
    return os.environ.get(VARIABLE, "").split()


@contextmanager
def marking_children(directory: str) -> Iterator[None]:
    """Tell the children that start during the block that this process has joined the replica with this directory."""
    word = f"{_replica(directory)}:{os.getpid()}"
    with _lock.get():
        os.environ[VARIABLE] = " ".join([*_words(), word])
    try:
        yield
    finally:
        with _lock.get():
            if word in (words := _words()):
                words.remove(word)
                # Deleting the variable would break a thread that is copying the environment.
                os.environ[VARIABLE] = " ".join(words)


def joined_ancestor(directory: str) -> int | None:
    """Return the id of the ancestor that marked this process, unless it has exited, as the parent of a daemon does."""
    for word in _words():
        replica, _, process = word.partition(":")
        if replica == _replica(directory) and int(process) != os.getpid() and _exists(int(process)):
            return int(process)
    return None


def _exists(process: int) -> bool:
    try:
        os.kill(process, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True

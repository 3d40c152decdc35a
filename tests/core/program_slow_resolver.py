"""A test program that connects to a host name without uvloop and prints how many threads remain."""

from __future__ import annotations

import socket
import sys
import threading
import time
from typing import Any

import tenure

here, resolve = threading.local(), socket.getaddrinfo


class SlowEnd:
    """A thread-local value that delays its thread's exit, to simulate a busy machine."""

    def __del__(self) -> None:
        time.sleep(0.05)


def getaddrinfo(*args: Any, **kwargs: Any) -> Any:
    here.slow = SlowEnd()
    return resolve(*args, **kwargs)


def main() -> None:
    sys.modules["uvloop"] = None  # type: ignore[assignment]
    socket.getaddrinfo = getaddrinfo
    try:
        tenure.connect("localhost:1", timeout=0.2)
    except tenure.Unavailable:
        sys.stdout.write(f"{len(sys._current_frames())}\n")

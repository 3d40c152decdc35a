"""A WSGI application that joins a Raft group at import. Each worker reports when it has acquired a lease."""

from __future__ import annotations

import faulthandler
import os
from pathlib import Path
from typing import Any

import tenure

coordinator = tenure.join()


def report() -> None:
    """Acquire a lease in a forked child. A child that hangs prints its stack instead."""
    faulthandler.dump_traceback_later(float(os.environ["HANGS_AFTER_S"]))
    while True:
        try:
            if coordinator.acquire(f"worker-{os.getpid()}", timeout=10) is not None:
                break
        except (tenure.Unavailable, tenure.Indeterminate):
            pass
    faulthandler.cancel_dump_traceback_later()
    Path(f"{os.getpid()}.served").touch()


def app(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    start_response("200 OK", [])
    return []

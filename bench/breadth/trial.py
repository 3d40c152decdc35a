"""The client's process, which runs one case and tells its parent where each measurement begins and ends.

    python -m bench.breadth.trial MODULE:FUNCTION BACKEND URL SIZE DIRECTORY DESCRIPTOR

It knows nothing about how costs are read.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path


@dataclass(frozen=True)
class Trial:
    """One case at one size, on an empty backend."""

    backend: str
    url: str
    size: int
    directory: Path
    parent: Connection

    @contextmanager
    def measure(self, name: str, count: float, unit: str, *, in_child: bool = False) -> Iterator[None]:
        """Measure a block that does ``count`` units of work. A peer's block must have the name of tenure's."""
        self._tell(None)
        yield
        self._tell((name, count, unit, in_child))

    def _tell(self, message: object) -> None:
        self.parent.send(message)
        self.parent.recv()


def main(function: str, backend: str, url: str, size: str, directory: str, descriptor: str) -> None:
    """Run a case, and exit at once, without waiting for its leases or for the client libraries' threads."""
    trial = Trial(backend, url, int(size), Path(directory), Connection(int(descriptor)))
    try:
        if inspect.iscoroutine(result := pkgutil.resolve_name(function)(trial)):
            asyncio.run(result)
    except Exception as error:
        trial.parent.send(f"{type(error).__name__}: {error}")
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])

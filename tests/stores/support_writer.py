"""Runs ``program_writer.py``, and reads what it has stored."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tenure.stores import lookup
from tenure.stores.rules.bodies import NameBody, decode


@contextlib.contextmanager
def writer(url: str, mode: str, lease_time: float) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process that writes records under the lease ``job``, with early release on process death disabled."""
    command = [sys.executable, str(Path(__file__).with_name("program_writer.py")), url, mode, str(lease_time)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def stored(url: str) -> NameBody:
    with contextlib.closing(lookup.find(url).store()) as store:
        store.open(10.0)
        return decode(NameBody, "n/job", store.read("n/job", 10.0).value)

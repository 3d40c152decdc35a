"""Reads a process's peak memory, socket count and CPU scheduling times from /proc."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


def peak_kb(pid: int) -> int:
    """Return the peak resident memory of a process, in KiB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1])
    raise AssertionError("no VmHWM")


def sockets_of(pid: int) -> int:
    """Return the number of sockets that a process has open."""
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        # The descriptor may have been closed in the meantime.
        with suppress(FileNotFoundError):
            count += os.readlink(descriptor).startswith("socket:")
    return count


class CpuTimes(NamedTuple):
    """The CPU time that a process has used (``ran_s``), and the time it was runnable but waiting (``waited_s``)."""

    ran_s: float
    waited_s: float

    def since(self, before: CpuTimes) -> CpuTimes:
        return CpuTimes(self.ran_s - before.ran_s, self.waited_s - before.waited_s)


def cpu_times_of(pid: int, but: Collection[int] = ()) -> CpuTimes:
    """Return the CPU times of a process, excluding the thread ids in ``but``."""
    ran_ns = waited_ns = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # The thread may have exited in the meantime.
        with suppress(FileNotFoundError, ProcessLookupError):
            if int(thread.name) not in but:
                ran, waited, _ = (thread / "schedstat").read_text().split()
                ran_ns, waited_ns = ran_ns + int(ran), waited_ns + int(waited)
    return CpuTimes(ran_ns / 1e9, waited_ns / 1e9)

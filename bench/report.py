"""Helpers for benchmark reports: tables, and a description of the machine, versions and commit."""

from __future__ import annotations

import argparse
import ctypes
import os
import platform
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TextIO

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("uvloop", "pysyncobj", "msgpack", "cython")


def print_line(text: str, file: TextIO = sys.stdout) -> None:
    file.write(text + "\n")
    file.flush()


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used. The ticks in /proc are too coarse for an idle one."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def memory_mib(pid: int) -> float:
    """Return the proportional set size, which divides each shared page among the processes that use it."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) / 1024


def process_tree(pid: int) -> list[int]:
    """Return a process and all its descendants, each before its children."""
    children = defaultdict(list)
    for process in Path("/proc").glob("[0-9]*"):
        # Any process may exit meanwhile.
        with suppress(FileNotFoundError, ProcessLookupError):
            parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1]
            children[int(parent)].append(int(process.name))
    found = [pid]
    for each in found:
        found += children[each]
    return found


def _processor() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    if cpuinfo.exists():
        for line in cpuinfo.read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def _commit() -> str:
    def git(*arguments: str) -> str:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
        return done.stdout.strip()

    try:
        # A benchmark may have just rewritten a page, which does not change what is measured.
        changed = git("status", "--porcelain", "--", ":!*.md")
        return (git("rev-parse", "--short=12", "HEAD") or "unknown") + (" with local changes" if changed else "")
    except OSError:
        return "unknown"


def _version(package: str) -> str:
    try:
        return f"{package} {version(package)}"
    except PackageNotFoundError:
        return f"no {package}"


def surroundings(packages: Sequence[str] = PACKAGES) -> dict[str, str]:
    """Machine, versions and commit, as text."""
    load = os.getloadavg()[0]
    return {
        "machine": f"{_processor()}, {os.cpu_count()} cores, {platform.system()} {platform.release()}, load {load:.1f}",
        "versions": ", ".join([f"Python {platform.python_version()}", *map(_version, packages)]),
        "commit": _commit(),
    }


def disk_speed(directory: Path) -> str:
    """Describe the median time of an fdatasync after a 4 KiB write."""
    took = []
    with (directory / "flush").open("wb", buffering=0) as file:
        for _ in range(200):
            file.write(bytes(4096))
            begun = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append(time.perf_counter() - begun)
    return f"{sorted(took)[100] * 1e6:.0f} µs per fdatasync"


def columns(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table, with the first column left-aligned and the others right-aligned."""
    table = [head, *rows]
    widths = [max(len(row[i]) for row in table) for i in range(len(head))]
    return [
        "  ".join(
            cell.ljust(width) if i == 0 else cell.rjust(width)
            for i, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        for row in table
    ]


def argument_parser(module: str, description: str, epilog: str | None = None) -> argparse.ArgumentParser:
    """Return the parser for ``python -m MODULE``. Its help keeps the line breaks of the description and epilog."""
    return argparse.ArgumentParser(
        f"python -m {module}",
        description=description,
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

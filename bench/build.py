"""Compile the C programs into ``build/bench/``, and run the load generator."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
FLAGS = ("-std=gnu11", "-O2", "-Wall", "-Wextra")
RUN_WITHIN_S = 120.0


class NoLoadGenerator(RuntimeError):
    """This machine cannot build or run the C programs. The message gives the reason."""


def compiler() -> str:
    """Return ``$CC``, or else the first of cc, gcc and clang that is installed."""
    named = os.environ.get("CC")
    for name in (named,) if named else ("cc", "gcc", "clang"):
        if name and shutil.which(name):
            return name
    raise NoLoadGenerator(f"no C compiler: {named or 'cc, gcc or clang'} was not found")


def load_generator() -> Path:
    return compiled("loadgen")


def etcd_load_generator() -> Path:
    return compiled("etcdload", "-lnghttp2")


def compiled(name: str, *libraries: str) -> Path:
    """Return the path of the executable for ``NAME.c``, rebuilding it if a source file or the compiler changed.

    Raises:
        NoLoadGenerator: this is not Linux, there is no compiler, or the compilation failed.
    """
    if sys.platform != "linux":
        raise NoLoadGenerator(f"{name} uses epoll, which only Linux has")
    cc = compiler()
    sources = [HERE / f"{name}.c", *sorted(HERE.glob("*.h"))]
    content = b"".join(path.read_bytes() for path in sources)
    key = hashlib.sha256(content + cc.encode() + " ".join(FLAGS).encode()).hexdigest()[:16]
    target = ROOT / "build" / "bench" / f"{name}-{key}"
    if target.exists():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    partial = target.with_suffix(f".{os.getpid()}")
    done = subprocess.run(
        [cc, *FLAGS, str(sources[0]), *libraries, "-o", str(partial)], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise NoLoadGenerator(f"{cc} failed:\n{done.stderr}")
    partial.replace(target)
    return target


@dataclass(frozen=True, slots=True)
class Phase:
    """The results of one phase. ``client_cpu`` is the fraction of a core that the load generator used."""

    kind: str
    connections: int
    in_flight: int
    seconds: float
    ops: int
    ops_per_s: float
    p50_us: float
    p99_us: float
    max_us: float
    client_cpu: float
    held: int
    pushes: int


def run_load(
    address: str,
    connections: int,
    in_flight: int,
    phases: Sequence[tuple[str, int]],
    *,
    warmup_ms: int = 200,
    options: Sequence[str] = (),
    generator: Path | None = None,
) -> list[Phase]:
    """Run the load generator against a Raft leader or an echo server.

    Args:
        phases: pairs of (kind, milliseconds). See ``loadgen.c``.
        generator: another program with the same options, such as the one for etcd.

    Raises:
        RuntimeError: a request failed or the connection broke. The message includes the generator's error output.
    """
    command = [str(generator or load_generator()), "--connect", address, "--connections", str(connections)]
    command += ["--in-flight", str(in_flight), "--warmup-ms", str(warmup_ms), *options]
    for kind, duration_ms in phases:
        command += ["--phase", f"{kind}:{duration_ms}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_WITHIN_S, check=False)
    if done.returncode:
        raise RuntimeError(f"{connections}x{in_flight} at {address}: {done.stderr.strip()}")
    results: list[dict[str, Any]] = json.loads(done.stdout)
    return [Phase(**result) for result in results]


if __name__ == "__main__":
    sys.stdout.write(f"{load_generator()}\n")

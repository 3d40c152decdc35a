"""A pool of child processes that keeps working when a child dies or hangs.

``multiprocessing.Pool`` waits forever for the result of a worker that was killed. This pool puts a time limit on each
job and notices when a child dies. It then reports the job with the reason and starts a new child.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import queue
import select
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
STDERR_TAIL_BYTES = 2_000
JOBS_PER_PROCESS = 20

Job = dict[str, Any]


@dataclass(frozen=True)
class Done:
    """A finished job, with either the child's ``answer`` or, in ``trouble``, the reason there is none."""

    job: Job
    answer: Any = None
    trouble: str = ""


class _Child:
    """A child process that is started when it receives its first job."""

    def __init__(self, command: Sequence[str], limit_s: float) -> None:
        self._command = command
        self._limit_s = limit_s
        self._process: subprocess.Popen[bytes] | None = None
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 - closed by ``close``
        self._unread = b""

    def do(self, job: Job) -> Done:
        process = self._process or self._start()
        assert process.stdin is not None
        try:
            process.stdin.write(json.dumps(job).encode() + b"\n")
            process.stdin.flush()
        except BrokenPipeError:
            return Done(job, trouble=self._end("exited before it received the job"))
        line = self._line(process)
        if line is None:
            return Done(job, trouble=self._end(f"no reply within {self._limit_s:g} s"))
        if not line:
            process.wait()
            return Done(job, trouble=self._end("exited during the job"))
        return Done(job, json.loads(line))

    def _start(self) -> subprocess.Popen[bytes]:
        self._errors.seek(0)
        self._errors.truncate()
        self._unread = b""
        env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])}
        self._process = subprocess.Popen(
            self._command, cwd=ROOT, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._errors
        )
        return self._process

    def _line(self, process: subprocess.Popen[bytes]) -> bytes | None:
        """Read one line. Return empty bytes if the process has exited, or None on a timeout."""
        assert process.stdout is not None
        descriptor = process.stdout.fileno()
        while b"\n" not in self._unread:
            # The timeout restarts with each chunk, which is fine because a reply is written all at once.
            if not select.select([descriptor], [], [], self._limit_s)[0]:
                return None
            data = os.read(descriptor, 1 << 20)
            if not data:
                return b""
            self._unread += data
        line, _, self._unread = self._unread.partition(b"\n")
        return line

    def _end(self, why: str) -> str:
        """Kill the child and return ``why`` together with its exit status and the end of its stderr."""
        assert self._process is not None
        status = self._process.poll()
        self.kill()
        size = self._errors.seek(0, os.SEEK_END)
        self._errors.seek(max(0, size - STDERR_TAIL_BYTES))
        words = self._errors.read().decode(errors="replace").strip()
        return f"{why} (status {status}){': ' if words else ''}{words}"

    def kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    # Closing flushes unsent input, which fails now that the child is dead.
                    with contextlib.suppress(BrokenPipeError):
                        pipe.close()

    def close(self) -> None:
        self.kill()
        self._errors.close()


class WorkerPool:
    """Runs jobs in ``size`` children started with ``command``. Each job must finish within ``limit_s`` seconds."""

    def __init__(self, command: Sequence[str], size: int, limit_s: float) -> None:
        self._children = [_Child(command, limit_s) for _ in range(size)]
        self._lock = threading.Lock()
        self._over = False

    def run(self, jobs: Iterable[Job]) -> Generator[Done, None, None]:
        """Yield the results in order of completion. Jobs are consumed lazily. Closing the generator kills
        the children.
        """
        source = iter(jobs)
        results: queue.Queue[Done | BaseException | None] = queue.Queue()
        threads = [
            threading.Thread(target=self._work, args=(child, source, results), daemon=True) for child in self._children
        ]
        for thread in threads:
            thread.start()
        running = len(threads)
        try:
            while running:
                result = results.get()
                if result is None:
                    running -= 1
                elif isinstance(result, BaseException):
                    raise result
                else:
                    yield result
        finally:
            self._over = True
            for child, thread in zip(self._children, threads, strict=True):
                # Kill in a loop, because the thread may be just about to start a new child.
                while thread.is_alive():
                    child.kill()
                    thread.join(0.1)
                child.close()

    def _work(self, child: _Child, jobs: Iterator[Job], results: queue.Queue[Done | BaseException | None]) -> None:
        try:
            while not self._over:
                with self._lock:
                    job = next(jobs, None)
                if job is None:
                    break
                results.put(child.do(job))
        except BaseException as error:
            if not self._over:
                results.put(error)
        results.put(None)


def command_of(module: str, function: str) -> list[str]:
    """Return the command for a child that handles each job by calling ``function`` from ``module``."""
    return [
        sys.executable,
        "-c",
        f"from tests.simulation.cluster import worker_pool; from {module} import {function} as do; worker_pool.serve(do)",
    ]


def serve(do: Callable[[Job], Any]) -> None:
    """Handle jobs in a child process until the input ends.

    Garbage collection would take a large share of the time of short jobs, so it is disabled. Instead, the process
    re-executes itself every few jobs and keeps its pipes. No job is lost, because the parent waits for each reply
    before sending the next job.
    """
    gc.disable()
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    sys.stdout = sys.stderr
    for number, line in enumerate(sys.stdin, 1):
        answers.write(json.dumps(do(json.loads(line))) + "\n")
        answers.flush()
        if number == JOBS_PER_PROCESS:
            os.execv(sys.executable, sys.orig_argv)

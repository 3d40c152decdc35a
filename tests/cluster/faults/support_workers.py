"""Start, pause, kill and restart the worker processes of the fault tests, and collect their event logs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.cli.support_cli import environ

ENDS_WITHIN_S = 30.0


class WorkerProcess:
    """A worker process that can be restarted, with one event log per start."""

    def __init__(
        self, me: str, directory: Path, arguments: Sequence[str], extra: Mapping[str, str] | None = None
    ) -> None:
        self.me = me
        self.event_logs: list[Path] = []
        self.stopped = False
        self._directory = directory
        self._arguments = [*arguments, "--me", me]
        self._environ = environ(extra)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, seed: int) -> None:
        event_log = self._directory / f"{self.me}-{len(self.event_logs)}.jsonl"
        event_log.touch()
        self.event_logs.append(event_log)
        arguments = [*self._arguments, "--event-log", str(event_log), "--seed", str(seed)]
        with (self._directory / f"{self.me}.err").open("ab") as errors:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.cluster.faults.worker_program", *arguments],
                cwd=self._directory,
                env=self._environ,
                stdin=subprocess.PIPE,
                stdout=errors,
                stderr=errors,
            )

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def stop(self) -> None:
        self.stopped = True
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        self.stopped = False
        os.kill(self.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL, which also works on a paused process."""
        self.stopped = False
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            if self._process.stdin is not None:
                self._process.stdin.close()

    def end(self) -> None:
        """Send SIGTERM, and fail unless the process exits in time with status 0."""
        assert self._process is not None
        self._process.terminate()
        try:
            status = self._process.wait(ENDS_WITHIN_S)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.me} hangs\n{self.output()}") from None
        assert status == 0, f"{self.me} exited with status {status}\n{self.output()}"

    def output(self) -> str:
        return (self._directory / f"{self.me}.err").read_text(errors="replace")[-3000:]


@contextmanager
def running_workers(workers: Sequence[WorkerProcess], seed: int) -> Iterator[None]:
    """Start all workers, and kill any that remain when the block exits."""
    try:
        for number, member in enumerate(workers):
            member.start(seed + number)
        yield
    finally:
        for member in workers:
            member.kill()


def event_logs(workers: Sequence[WorkerProcess]) -> list[Path]:
    return [event_log for member in workers for event_log in member.event_logs]

"""Start and stop the worker processes of the system tests, and check their run logs."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tenure.runtime.env import boot_clock
from tests.cli.support_cli import environ
from tests.cluster.support_run_log import Run, check_runs, read_runs

ROOT = Path(__file__).resolve().parents[2]
ENDS_WITHIN_S = 30.0


class Worker:
    """One worker process."""

    def __init__(self, number: int, directory: Path, arguments: Sequence[str]) -> None:
        self.number = number
        self.log = directory / f"worker-{number}.runs"
        self.errors = directory / f"worker-{number}.err"
        self._arguments = [*arguments, "--log", str(self.log)]
        self._dead_at: float | None = None
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.errors.open("ab") as errors:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "tests.cluster.worker_program", *self._arguments],
                cwd=self.log.parent,
                env=environ(),
                stdin=subprocess.PIPE,
                stdout=errors,
                stderr=errors,
            )

    def kill(self) -> float:
        """Send SIGKILL and return when it was sent. An interrupted run counts as lasting until the process exited."""
        assert self.process is not None
        at = boot_clock()
        self.process.kill()
        self.process.wait()
        self._dead_at = boot_clock()
        self.close()
        return at

    def end(self) -> None:
        """Send SIGTERM, and fail unless the worker exits in time with status 0."""
        assert self.process is not None
        self.process.terminate()
        try:
            status = self.process.wait(ENDS_WITHIN_S)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"worker {self.number} hangs\n{self.output()}") from None
        assert status == 0, f"worker {self.number} exited with status {status}\n{self.output()}"

    def runs(self) -> list[Run]:
        """Return the worker's runs so far. The run that a kill interrupted ends at the time of the kill."""
        runs = read_runs(self.log, self.number)
        cut = [at for at, run in enumerate(runs) if run.end is None]
        if cut and self._dead_at is not None:
            runs[cut[0]] = replace(runs[cut[0]], end=self._dead_at)
        return runs

    def output(self) -> str:
        return self.errors.read_text(errors="replace")[-3000:] if self.errors.exists() else ""

    def close(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            if self.process.stdin is not None:
                self.process.stdin.close()


@contextmanager
def working(workers: Sequence[Worker]) -> Iterator[None]:
    """Start the workers, and kill any that remain when the block exits."""
    try:
        for worker in workers:
            worker.start()
        yield
    finally:
        for worker in workers:
            worker.close()


def all_runs(workers: Sequence[Worker]) -> list[Run]:
    return sorted((run for worker in workers for run in worker.runs()), key=lambda run: run.start)


def assert_exclusive(workers: Sequence[Worker]) -> list[Run]:
    """Check that no two runs overlapped and that tokens increased (I1, I2), and return the runs."""
    runs = all_runs(workers)
    result = check_runs(runs)
    assert runs
    assert not result.overlaps, f"two holders at the same time: {result.overlaps[:3]} of {len(result.overlaps)}"
    assert not result.token_decreases, (
        f"tokens decreased: {result.token_decreases[:3]} of {len(result.token_decreases)}"
    )
    return runs

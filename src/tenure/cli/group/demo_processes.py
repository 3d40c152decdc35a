"""The processes of the demo: nodes and workers on this machine, and their files. ``close`` leaves nothing behind."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tenure.cli.child_process import COMMAND_LINE, ChildProcess, free_ports
from tenure.cli.group.run_log import Run, read_runs
from tenure.core.runtime.env import boot_clock


class DemoProcess(ChildProcess):
    """A node or a worker. ``dead_at``: the boot-clock time at which it was dead for certain, after a kill."""

    def __init__(self, label: str, module: str, arguments: Sequence[str], directory: Path) -> None:
        super().__init__(module, arguments, directory / f"{label.replace(':', '-').replace(' ', '-')}.log")
        self.label = label
        self.dead_at: float | None = None

    def kill_timed(self) -> float:
        """Kill the process. Returns the boot-clock time of the signal."""
        at = boot_clock()
        self.kill()
        self.dead_at = boot_clock()
        return at


class DemoCluster:
    """Three nodes and some workers, none of them started.

    Args:
        workers: the number of workers.
        name: the name that they contend for.
        lease_s, run_s: seconds of a lease and of a run.
    """

    def __init__(self, workers: int, name: str, lease_s: float, run_s: float) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="tenure-demo-"))
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        every = ",".join(self.addresses)
        self.nodes = [
            DemoProcess(address, COMMAND_LINE, ["node", "--listen", address, "--peers", every, "--data-dir", str(data)], self.directory)
            for address, data in zip(self.addresses, map(self.directory.joinpath, "123"), strict=True)
        ]
        # Long enough for a turn, so that no worker loses its place in the queue.
        wait_s = lease_s + workers * run_s * 2
        arguments = [every, name, str(lease_s), str(run_s), str(wait_s)]
        self._run_logs = [self.directory / f"worker-{number}.runs" for number in range(1, workers + 1)]
        self.workers = [
            DemoProcess(f"worker {number}", "tenure.cli.group.demo_worker", [*arguments, str(log)], self.directory)
            for number, log in enumerate(self._run_logs, 1)
        ]

    def runs(self) -> list[Run]:
        """Return all runs in order of their start. The run of a killed worker ends when the worker was dead for certain."""
        found = [
            replace(run, end=worker.dead_at) if run.end is None else run
            for number, (worker, log) in enumerate(zip(self.workers, self._run_logs, strict=True), 1)
            for run in read_runs(log, number)
        ]
        return sorted(found, key=lambda run: run.start)

    def kill_holder(self) -> tuple[DemoProcess, Run, float] | None:
        """Kill the worker that is in a run. Returns the worker, its run and the time of the kill, or None if no worker is in one.

        The worker is frozen first and its log read again, to be sure that it dies during the run.
        """
        for run in reversed(self.runs()[-2:]):
            worker = self.workers[run.worker - 1]
            if run.end is not None or not worker.alive:
                continue
            worker.pause()
            last = read_runs(self._run_logs[run.worker - 1], run.worker)[-1]
            if last.end is None and last.token == run.token:
                return worker, run, worker.kill_timed()
            worker.resume()
        return None

    def end_workers(self, patience_s: float) -> list[str]:
        """Let all workers finish within ``patience_s`` seconds. Returns the labels of those that had to be killed."""
        for worker in self.workers:
            if worker.alive:
                os.kill(worker.pid, signal.SIGTERM)
        until = boot_clock() + patience_s
        while boot_clock() < until and any(worker.alive for worker in self.workers):
            time.sleep(0.01)
        hung = [worker for worker in self.workers if worker.alive]
        for worker in hung:
            worker.kill_timed()
        return [worker.label for worker in hung]

    def logs(self, lines: int = 8) -> str:
        """Return the last lines of each process's log."""
        logs = [(process.label, process.log().splitlines()[-lines:]) for process in (*self.nodes, *self.workers)]
        return "".join("\n".join([f"--- {label}", *last, ""]) for label, last in logs)

    def close(self) -> None:
        """Kill the remaining processes and remove all files."""
        for process in (*self.workers, *self.nodes):
            process.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

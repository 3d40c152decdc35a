"""Runs commands as a reader of the docs would, and waits for their effects."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from bench.report import print_line
from tests.system.year.datacenter import Halted

T = TypeVar("T")
# These limits only end a run that hangs.
COMMAND_LIMIT_S = 600
PATIENCE_S = 240
POLL_S = 0.5
# A container runs several processes, so on a busy machine it needs more than the default share of 1024.
CPU_SHARES = 8192
SUBNETS = [f"172.{number}" for number in range(31, 23, -1)]


class Shell:
    """Runs commands in one directory, and appends them to a log with their output."""

    def __init__(self, directory: Path, log: Path) -> None:
        self.directory = directory
        self.log = log
        self.variables = dict(os.environ)

    def inside(self, name: str) -> Shell:
        """Return a shell with the same variables in a subdirectory."""
        shell = Shell(self.directory / name, self.log)
        shell.variables = self.variables
        return shell

    def run(self, commands: str, *, logged: bool = True, limit_s: float = COMMAND_LIMIT_S) -> str:
        """Return the standard output. Raises Halted if a command fails or hangs."""
        if logged:
            self._note(f"{time.strftime('%X')} $ {commands}\n")
        with subprocess.Popen(
            ["bash", "-e", "-o", "pipefail", "-c", commands],
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                output, errors = process.communicate(timeout=limit_s)
            except subprocess.TimeoutExpired:
                raise Halted(f"`{commands}` was still running after {limit_s} s") from None
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)
        if logged:
            self._note(output + errors)
        if process.returncode:
            raise Halted(f"`{commands}` exited with status {process.returncode}:\n{(output + errors)[-3000:]}")
        return output

    def succeeds(self, commands: str) -> bool:
        with suppress(Halted):
            self.run(commands)
            return True
        return False

    def _note(self, text: str) -> None:
        with self.log.open("a") as log:
            log.write(text)


def wait(condition: Callable[[], T | None], what: str, patience_s: float = PATIENCE_S) -> T:
    """Return the first true result of the condition. Raises Halted after ``patience_s``."""
    deadline = time.monotonic() + patience_s
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise Halted(f"timed out after {patience_s:g} s waiting until {what}")
        time.sleep(POLL_S)
    return result


def cgroup_parent(shell: Shell) -> str:
    """Return the cgroup in which each container competes for the CPU like a process, or "" for Docker's default.

    With the cgroupfs driver, all containers together get the share of one process, and starve beside other tests.
    """
    return "/" if shell.run("docker info --format {{.CgroupDriver}}").strip() == "cgroupfs" else ""


@contextmanager
def internal_network(shell: Shell, name: str) -> Iterator[str]:
    """Create a Docker network with no way out, and provide the first two numbers of its addresses."""
    for subnet in SUBNETS:
        addresses = f"--subnet {subnet}.0.0/16 --gateway {subnet}.0.1 --ip-range {subnet}.9.0/24"
        if shell.succeeds(f"docker network create --internal {addresses} {name}"):
            break
    else:
        raise Halted(f"no subnet from {SUBNETS[-1]} to {SUBNETS[0]} is free: see `docker network ls`")
    try:
        yield subnet
    finally:
        # Docker sometimes keeps the endpoint of a removed container. That must not hide the result of the run.
        if not shell.succeeds(f"docker network rm {name}"):
            print_line(f"the network {name} is left over: restart Docker, and remove it")

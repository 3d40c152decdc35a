"""Child processes that exit when their parent does, even if the parent is killed.

The child's standard input is a pipe from the parent, and the child exits when that pipe closes. ``python -m
tenure.cli.child_process ARGUMENTS`` runs the tenure command line as such a child.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from socket import socket

from tenure.runtime.threads import DaemonThread

COMMAND_LINE = "tenure.cli.child_process"
EXIT_PARENT_GONE = 99


class ChildProcess:
    """A restartable process that runs ``python -m MODULE ARGUMENTS`` with the parent's copy of ``tenure``.

    The module must call ``exit_with_parent``.

    Attributes:
        log_path: the file that collects the output of the process, across restarts.
        directory: the working directory. Defaults to the directory of the log file.
        prefix: a wrapper command that runs the process, such as ``nsenter``.
        environ: additional environment variables. The parent's ``TENURE_*`` variables are not inherited, because they
            are meant for other commands.
        paused: whether the process is currently stopped with SIGSTOP.
    """

    def __init__(self, module: str, arguments: Sequence[str], log_path: Path) -> None:
        self.module = module
        self.arguments = list(arguments)
        self.log_path = log_path
        self.directory = log_path.parent
        self.prefix: list[str] = []
        self.environ: dict[str, str] = {}
        self.paused = False
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process. If it is already running, kill it first."""
        self.kill()
        # The directory that contains the "tenure" package. Symlinks are not resolved, because "cluster" is a symlink in
        # a source checkout.
        package = str(Path(__file__).absolute().parents[2])
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
        path = os.pathsep.join(filter(None, (package, inherited.get("PYTHONPATH"))))
        with self.log_path.open("ab") as output:
            self._process = subprocess.Popen(
                [*self.prefix, sys.executable, "-m", self.module, *self.arguments],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=self.directory,
                env={**inherited, "PYTHONPATH": path, "PYTHONUNBUFFERED": "1", **self.environ},
                # A new session keeps Ctrl-C in the terminal from reaching the child.
                start_new_session=True,
            )

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The PID of the most recently started process. Raises AssertionError if it was never started."""
        assert self._process is not None, f"{self.log_path.stem} was never started"
        return self._process.pid

    def kill(self) -> None:
        """Kill the process with SIGKILL and wait for it to exit."""
        self.paused = False
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            assert self._process.stdin is not None
            self._process.stdin.close()

    def stop(self, within_s: float = 10.0) -> int:
        """Send SIGTERM and return the exit status.

        If the process does not exit within ``within_s`` seconds, it is killed and AssertionError is raised.
        """
        self.resume()
        assert self._process is not None, f"{self.log_path.stem} was never started"
        self._process.terminate()
        try:
            return self._process.wait(within_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(
                f"{self.log_path.stem} did not exit within {within_s:g} s of SIGTERM\n{self.log()}"
            ) from None
        finally:
            self.kill()

    def pause(self) -> None:
        """Pause the process with SIGSTOP. Raises AssertionError if it is not running."""
        # After the process has exited, its PID may have been reused by an unrelated process.
        assert self.alive, f"{self.log_path.stem} is not running"
        os.kill(self.pid, signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        """Resume a paused process with SIGCONT."""
        if self.paused and self.alive:
            os.kill(self.pid, signal.SIGCONT)
        self.paused = False

    def log(self) -> str:
        """Return all output of the process, across restarts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""


def exit_with_parent() -> None:
    """Start a thread that exits this process as soon as its standard input is closed."""
    DaemonThread("tenure-parent", _exit_on_eof).start()


def _exit_on_eof() -> None:
    while os.read(0, 64):
        continue
    os._exit(EXIT_PARENT_GONE)


# A port that was just returned still looks free until its server has started.
_recent_ports: deque[int] = deque(maxlen=32)


def free_ports(count: int) -> list[int]:
    """Return distinct loopback ports that were unused at the time of the call.

    Under pytest-xdist, each worker draws from its own share of the ports, so parallel tests never get the same one.

    >>> len(set(free_ports(3)))
    3
    """
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    worker = int("".join(filter(str.isdigit, os.environ.get("PYTEST_XDIST_WORKER", ""))) or 0)
    ports: list[int] = []
    while len(ports) < count:
        with socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = int(probe.getsockname()[1])
        # Ignore the lowest bit, because Linux prefers odd ports here.
        if port // 2 % workers == worker % workers and port not in (*ports, *_recent_ports):
            ports.append(port)
    _recent_ports.extend(ports)
    return ports


if __name__ == "__main__":
    from tenure.cli.entry import main

    exit_with_parent()
    sys.exit(main(prog="tenure"))

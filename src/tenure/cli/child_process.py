"""Child processes that end with their parent, however it ends: their standard input is a pipe that closes then.

``python -m tenure.cli.child_process ARGUMENTS`` runs the command line as such a child.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from socket import socket

COMMAND_LINE = "tenure.cli.child_process"
EXIT_PARENT_GONE = 99


class ChildProcess:
    """A process that runs ``python -m MODULE ARGUMENTS`` with this process's own ``tenure``. It can be started again.

    The module must call ``end_with_parent``.

    Attributes:
        log_path: the file with the output of all its lives.
        directory: where it runs. By default, beside that file.
        prefix: a command that runs the process, such as ``nsenter``.
        environ: variables besides those of this process. It does not inherit ``TENURE_…``, which is meant for other commands.
        paused: the process is frozen.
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
        """Start the process. If it runs already, it is killed first."""
        self.kill()
        # The directory with the package "tenure". Not resolved: in a checkout, "cluster" is a link there.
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
                # Ctrl-C at the terminal is for the parent.
                start_new_session=True,
            )

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process id of the last start. Raises AssertionError if there was none."""
        assert self._process is not None, f"{self.log_path.stem} was never started"
        return self._process.pid

    def kill(self) -> None:
        """Kill the process (SIGKILL) and wait until it is gone."""
        self.paused = False
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            assert self._process.stdin is not None
            self._process.stdin.close()

    def stop(self, within_s: float = 10.0) -> int:
        """Ask the process to end (SIGTERM) and return its exit status. Raises AssertionError if it had to be killed."""
        self.resume()
        assert self._process is not None, f"{self.log_path.stem} was never started"
        self._process.terminate()
        try:
            return self._process.wait(within_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(
                f"{self.log_path.stem} did not end within {within_s:g} s of SIGTERM\n{self.log()}"
            ) from None
        finally:
            self.kill()

    def pause(self) -> None:
        """Freeze the process (SIGSTOP). Raises AssertionError if it does not run."""
        # The process id may belong to another process once this one has ended.
        assert self.alive, f"{self.log_path.stem} is not running"
        os.kill(self.pid, signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        """Resume a frozen process (SIGCONT)."""
        if self.paused and self.alive:
            os.kill(self.pid, signal.SIGCONT)
        self.paused = False

    def log(self) -> str:
        """Return everything that the process has written, in all its lives."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""


def end_with_parent() -> None:
    """End this process at once when its standard input ends."""
    threading.Thread(target=_wait_for_end, name="tenure-parent", daemon=True).start()


def _wait_for_end() -> None:
    while os.read(0, 64):
        continue
    os._exit(EXIT_PARENT_GONE)


def free_ports(count: int) -> list[int]:
    """Return different ports of the loopback interface that were free a moment ago.

    >>> len(set(free_ports(3)))
    3
    """
    with ExitStack() as stack:
        ports = []
        for _ in range(count):
            probe = stack.enter_context(socket())
            probe.bind(("127.0.0.1", 0))
            ports.append(int(probe.getsockname()[1]))
        return ports


if __name__ == "__main__":
    from tenure.cli.entry import main

    end_with_parent()
    sys.exit(main(prog="tenure"))

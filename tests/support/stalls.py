"""A pytest plugin that freezes the tests' processes at random moments, as a busy machine does. It needs Linux.

The process that distributes the tests keeps running. For each of its workers, it stops either that worker alone, like a
long garbage collection, or the worker and all the processes that it has started, like a paused virtual machine.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

STALL_S = 1.5
_STOP_IS_PENDING = 1 << (signal.SIGSTOP - 1)


def add_options(parser: pytest.Parser) -> None:
    parser.addoption("--stalls", action="store_true", help=f"stop the tests' processes for {STALL_S} s now and then")
    parser.addoption(
        "--stall-every",
        type=float,
        default=5.0,
        metavar="SECONDS",
        help="how long a worker runs between two stalls, on average (default: %(default)s)",
    )


def configure(config: pytest.Config) -> None:
    if not config.getoption("--stalls") or hasattr(config, "workerinput"):
        return
    if sys.platform != "linux" or not config.getoption("numprocesses", None):
        raise pytest.UsageError("--stalls needs Linux, and workers that it can stop; add -n 4, for example")
    config.pluginmanager.register(Stalls(config.getoption("--stall-every")))


def skip_if_exempt(item: pytest.Item) -> None:
    if (exempt := item.get_closest_marker("no_stalls")) and item.config.getoption("--stalls"):
        pytest.skip(f"exempt from stalls: {exempt.args[0]}")


def _status(process: Path) -> dict[str, str]:
    """Return the fields of the process's status, or none if it has exited."""
    try:
        lines = (process / "status").read_text(errors="replace").splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return {}
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}


def children(parents: list[int]) -> list[int]:
    return [int(each.name) for each in Path("/proc").glob("[0-9]*") if int(_status(each).get("PPid", 0)) in parents]


def is_stopped(pid: int) -> bool:
    """Return whether the process is stopped, is about to stop, or has exited."""
    status = _status(Path(f"/proc/{pid}"))
    return not status or status["State"][0] in "TtZX" or bool(int(status["ShdPnd"], 16) & _STOP_IS_PENDING)


@contextlib.contextmanager
def stalled(pid: int, *, with_descendants: bool) -> Iterator[None]:
    """Stop a process during the block. A descendant that the test itself has stopped stays stopped afterwards.

    Parents stop before their children and continue after them, so that no parent finds its child stopped.
    """
    with contextlib.ExitStack() as resume:
        generation = [pid]
        while generation:
            for each in generation:
                if not is_stopped(each):
                    resume.callback(_send, each, signal.SIGCONT)
                    _send(each, signal.SIGSTOP)
            generation = children(generation) if with_descendants else []
        yield


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


class Stalls:
    """Stalls each worker from a thread of its own, and says in a failure's report when it was stalled."""

    def __init__(self, every_s: float) -> None:
        self._every_s = every_s
        self._collected = threading.Event()
        self._finished = threading.Event()
        self._threads: list[threading.Thread] = []
        self._stalls: dict[object, list[tuple[float, bool]]] = {}

    def pytest_xdist_newgateway(self, gateway: Any) -> None:
        pid = gateway.remote_exec("import os; channel.send(os.getpid())").receive()
        self._stalls[gateway] = []
        self._threads.append(threading.Thread(target=self._keep_stalling, args=(pid, self._stalls[gateway])))
        self._threads[-1].start()

    def pytest_xdist_node_collection_finished(self) -> None:
        self._collected.set()

    def _keep_stalling(self, pid: int, stalls: list[tuple[float, bool]]) -> None:
        self._collected.wait()
        # A seed would not help, because the tests are never at the same point after the same time.
        while not self._finished.wait(self._every_s * random.uniform(0.5, 1.5)) and not is_stopped(pid):
            with_descendants = random.random() < 0.5
            stalls.append((time.time(), with_descendants))
            with stalled(pid, with_descendants=with_descendants):
                self._finished.wait(STALL_S)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            lines = [
                f"{at - report.start:+.2f} s: {'all processes' if with_descendants else 'only pytest'}"
                for at, with_descendants in self._stalls[report.node.gateway]
                if report.start - self._every_s <= at <= report.stop
            ]
            report.sections.append(("Stalls, counted from the start of this phase", "\n".join(lines) or "none"))

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self) -> None:
        self._finished.set()
        self._collected.set()
        for thread in self._threads:
            thread.join()

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        terminalreporter.write_line(f"{sum(map(len, self._stalls.values()))} stalls of {STALL_S} s")

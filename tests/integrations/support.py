"""Helpers that run the example programs and servers from the documentation of the integrations."""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import pytest

import tenure
from tenure.core.api.records import Records
from tenure.core.limits import SCHEDULER_RECORDS
from tenure.core.values import Record
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.support import eventually

AnyServers = TypeVar("AnyServers", bound="Servers")


def lose_a_reply(monkeypatch: pytest.MonkeyPatch, which: int) -> None:
    """Apply a scheduler's write number ``which`` (counting from 0), but raise as if its reply had been lost."""
    put, writes = Records.put, itertools.count()

    def put_without_reply(records: Records, key: str, *arguments: Any, **options: Any) -> Record:
        written = put(records, key, *arguments, **options)
        if key.startswith(SCHEDULER_RECORDS) and next(writes) == which:
            raise tenure.Indeterminate("the reply was lost")
        return written

    monkeypatch.setattr(Records, "put", put_without_reply)


def with_pid_output(program: str) -> str:
    """Patch an example's leader function to print more often and to include its process id."""
    line = '__import__("os").write(1, b"prices refreshed by %d\\n" % __import__("os").getpid())'
    return program.replace('print("prices refreshed", flush=True)', line).replace("pause=1,", "pause=0.1,")


# Append this to ``wsgi.py``. The check has no race, because starting the background work waits for its thread.
PRINT_IF_WORKING = """
import threading
print("working:", "tenure application" in [thread.name for thread in threading.enumerate()], flush=True)
"""


class Servers:
    """Writes ``files`` to a directory and runs documented commands there. Started processes share one log file."""

    def __init__(self, directory: Path, files: Mapping[str, str], **variables: str) -> None:
        self._directory = directory
        self._environ = environ({"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", **variables})
        self._started: list[subprocess.Popen[bytes]] = []
        for name, text in {**files, "log": ""}.items():
            (directory / name).write_text(text)

    def _words(self, line: str) -> list[str]:
        return [
            "sh",
            "-c",
            "exec env " + re.sub(r"\b(uvicorn|gunicorn|flask) ", r"python -m \1 ", line.strip(), count=1),
        ]

    def start(self, line: str) -> subprocess.Popen[bytes]:
        with (self._directory / "log").open("a") as log:
            place = self._directory
            process = subprocess.Popen(
                self._words(line), cwd=place, env=self._environ, stdout=log, stderr=log, start_new_session=True
            )
        self._started.append(process)
        return process

    def run(self, line: str, status: int = 0) -> str:
        ended = subprocess.run(
            self._words(line),
            cwd=self._directory,
            env=self._environ,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert ended.returncode == status, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr

    def log(self) -> str:
        return (self._directory / "log").read_text()

    def wait_for(self, text: str) -> None:
        eventually(lambda: text in self.log(), 40.0, f"the log contains {text!r}")

    def leaders(self) -> set[int]:
        """Return the pids of the processes that print "prices refreshed" from now on (see ``with_pid_output``)."""
        since = self.log().count("refreshed by") + 1
        eventually(lambda: self.log().count("refreshed by") >= since + 5, 40.0, "the leader works")
        return set(map(int, re.findall(r"refreshed by (\d+)\n", self.log())[since:]))

    def stop(self) -> list[int]:
        """Send SIGTERM to all started processes and return their exit statuses."""
        for process in self._started:
            process.terminate()
        return [process.wait(30) for process in self._started]

    def __enter__(self: AnyServers) -> AnyServers:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        for process in self._started:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if error is not None:
            sys.stderr.write(self.log())


def run_documented_example(page: str, name: str, directory: Path, line: str) -> None:
    """Run an example of a documentation page on SQLite until it has printed ``line`` twice."""
    program = examples(page)[name]
    # The example sleeps for three seconds, which may be too short on a busy machine.
    patient = program.replace("time.sleep(3)", "while not __import__('os').path.exists('may-end'): time.sleep(0.02)")
    with Servers(directory, {"program.py": patient}, TENURE_CONNECT="sqlite:///tenure.db") as servers:
        process = servers.start("python -u program.py")
        eventually(lambda: servers.log().count(line) >= 2, 40.0, "the job runs twice")
        (directory / "may-end").touch()
        assert process.wait(30) == 0

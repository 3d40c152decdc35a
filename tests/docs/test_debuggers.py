"""The first programs of the README and the tutorial run under the debuggers of VS Code and PyCharm."""

from __future__ import annotations

import contextlib
import importlib.util
import io
import itertools
import json
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, Terminal, wait_for_more
from tests.support import eventually
from tests.support.nodes import free_ports

pytestmark = pytest.mark.shows("T6")

COMMANDS = {
    "debugpy": "-m debugpy --listen 127.0.0.1:{port} --wait-for-client",
    "pydevd": "-m pydevd --client 127.0.0.1 --port {port} --json-dap-http --file",
}
# Longer than the lease time, and than each timeout of a Raft group.
LONG_BREAK_S = 25


class Editor:
    """A client of the Debug Adapter Protocol."""

    def __init__(self, stream: io.BufferedRWPair) -> None:
        self._stream = stream
        self._numbers = itertools.count(1)
        self.send("initialize", adapterID="python", linesStartAt1=True, columnsStartAt1=True, pathFormat="path")
        self.send("attach", justMyCode=True)
        self.wait_for("initialized")

    def send(self, command: str, **arguments: object) -> None:
        request = {"seq": next(self._numbers), "type": "request", "command": command, "arguments": arguments}
        body = json.dumps(request).encode()
        self._stream.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        self._stream.flush()

    def wait_for(self, event: str) -> Any:
        while True:
            length = int(self._stream.readline().partition(b":")[2])
            self._stream.readline()
            message = json.loads(self._stream.read(length))
            assert message.get("success", True), message
            if message.get("event") == event:
                return message.get("body")

    def break_at(self, file: Path, text: str) -> None:
        lines = [number for number, line in enumerate(file.read_text().splitlines(), 1) if text in line]
        self.send("setBreakpoints", source={"path": str(file)}, breakpoints=[{"line": each} for each in lines])
        self.send("configurationDone")

    def pause_once(self, file: Path, seconds: float) -> None:
        """Wait for the breakpoint, stay there, remove it, and continue."""
        thread = self.wait_for("stopped")["threadId"]
        time.sleep(seconds)
        self.send("setBreakpoints", source={"path": str(file)}, breakpoints=[])
        self.send("continue", threadId=thread)


def connect_when_listening(port: int) -> socket.socket:
    connections = []

    def connects() -> bool:
        with contextlib.suppress(ConnectionRefusedError):
            connections.append(socket.create_connection(("127.0.0.1", port)))
        return bool(connections)

    eventually(connects, 120, "the debugger listens")
    return connections[0]


def debug(
    reader: Reader, debugger: str, arguments: str, line: str, seconds: float
) -> tuple[Terminal, Callable[[], None]]:
    """Start a program, and return it with a function that pauses it at the line with this text."""
    if importlib.util.find_spec(debugger) is None:
        pytest.skip(f"{debugger} is not installed")
    file = reader.directory / arguments.split()[0]

    def start(port: int) -> Terminal:
        return reader.start(f"exec python -X frozen_modules=off {COMMANDS[debugger].format(port=port)} {arguments}")

    # VS Code connects to its debugger, and PyCharm's debugger connects to the editor.
    if debugger == "debugpy":
        (port,) = free_ports(1)
        terminal = start(port)
        connection = connect_when_listening(port)
    else:
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(120)
            terminal = start(server.getsockname()[1])
            connection, _ = server.accept()
    reader.enter_context(connection).settimeout(120)
    editor = Editor(reader.enter_context(connection.makefile("rwb")))
    editor.break_at(file, line)
    return terminal, lambda: editor.pause_once(file, seconds)


@pytest.mark.parametrize("debugger", COMMANDS)
@pytest.mark.parametrize("seconds", [0, pytest.param(LONG_BREAK_S, marks=pytest.mark.campaign)])
def test_readme_program_goes_on_after_a_breakpoint(tmp_path: Path, debugger: str, seconds: int) -> None:
    with Reader(tmp_path) as reader:
        reader.save("leader.py", examples("README.md")["election"].replace("7109", "7101"))
        leader, pause = debug(reader, debugger, "leader.py", ".glob(", seconds)
        pause()
        for word in ("hello", "again"):
            reader.save("next", word)
            (tmp_path / "next").rename(tmp_path / f"{word}.todo")
            eventually((tmp_path / f"{word}.done").exists, 120, "the leader works")
        leader.process.send_signal(signal.SIGTERM)
        assert leader.process.wait(60) == 0


@pytest.mark.campaign
@pytest.mark.parametrize("debugger", COMMANDS)
def test_tutorial_replica_goes_on_after_a_breakpoint(tmp_path: Path, debugger: str) -> None:
    with Reader(tmp_path) as reader:
        reader.save("consumer.py", examples("docs/tutorial.md")["consumer"])
        debugged, pause = debug(reader, debugger, "consumer.py 1", "consuming with", LONG_BREAK_S)
        # These two only vote, so that the debugged replica leads.
        reader.save(
            "voter.py", examples("docs/tutorial.md")["consumer"].replace("coordinator, consume)", "coordinator)")
        )
        for number in (2, 3):
            reader.start(f"exec python voter.py {number}")
        pause()
        for _ in range(3):
            wait_for_more(debugged, "consuming with")
        tokens = [line for line in debugged.printed().splitlines() if "consuming with" in line]
        # debugpy stops all threads, so the lease has expired. pydevd stops only the one at the breakpoint.
        assert (tokens[0] != tokens[-1]) == (debugger == "debugpy")

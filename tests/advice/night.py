"""Stages the runbook's incidents with real processes, and compares what they print with the page."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tests.advice.support import Operator
from tests.docs.markdown import at_ports, blocks, markdown_files
from tests.docs.support_terminals import Reader, Terminal, as_replica
from tests.support import eventually

# The slowest problem is reported after about two minutes.
REPORTED_WITHIN_S = 200.0
# Each command opens new connections, so it is repeated only as often as a person might.
POLL_S = 1.0
SHOP = f"python {Path(__file__).with_name('program_shop.py')}"
# What differs from run to run: an omission, an address or node id, an id or a key, a number, and a column's width.
_VARIABLE = re.compile(r"(…)|(\b(?:web|db)-\d(?::\d+)?|\b[0-9a-f]{8}[0-9a-f-]*\b)|(\d+(?:\.\d+)?)|( +)|(.)")
_PATTERNS = (".*", r"\S+", r"[\d.]+", " +")

PAGES = [name for name in markdown_files() if name.startswith("docs/runbook/")]


def missing_lines(block: str, seen: str) -> list[str]:
    """Return the lines of output in ``block`` that are not in ``seen``."""

    def pattern(found: re.Match[str]) -> str:
        return re.escape(found[5]) if found[5] else _PATTERNS[(found.lastindex or 0) - 1]

    lines = [line for line in block.splitlines() if line and not line.startswith("$ ")]
    return [line for line in lines if not re.search(f"^{_VARIABLE.sub(pattern, line)} *$", seen, re.MULTILINE)]


def output_block(piece: str) -> str:
    """Return the runbook's only block of output that contains ``piece``."""
    shown = [block for page in PAGES for block in blocks(page) if block.language == "text"]
    found = [block.text for block in shown if piece in block.text]
    assert len(found) == 1, f"{len(found)} blocks contain {piece!r}"
    return found[0]


class Night:
    """The processes of one incident, and the person on call, who remembers everything that was printed."""

    def __init__(self, reader: Reader, operator: Operator) -> None:
        self.reader = reader
        self.variables = operator.variables
        self._operator = operator
        self._seen: list[str] = []

    def connect(self, target: str) -> None:
        self.variables["TENURE_CONNECT"] = at_ports(target, self.reader.ports)

    def node(self, number: int = 1, options: str = "", prefix: str = "") -> Terminal:
        """Start a node that is a group by itself."""
        command = f"tenure node --listen 127.0.0.1:710{number} --single {options}"
        # The path is absolute, because a prefix may change the working directory.
        return self.reader.start(f'exec {prefix} {command} --data-dir "$PWD/data-{number}"')

    def worker(self, work: str) -> Terminal:
        return self.reader.start(f"TENURE_CONNECT='{self.variables['TENURE_CONNECT']}' exec {SHOP} {work}")

    def replica(self, number: int, work: str = "consumer") -> Terminal:
        """Start one of three replicas that form a managed group, each as if on its own machine."""
        self.variables["TENURE_DISCOVER"] = ",".join(f"127.0.0.1:{port}" for port in self.reader.ports)
        self.variables["TENURE_SECRET_FILE"] = str(self.reader.directory / "shop.secret")
        command = f"TENURE_DATA_DIR=data-{number} TENURE_ZONE=web-{number} {SHOP} {work}"
        return self.reader.start(as_replica(command, number))

    def run(self, command: str, status: int | None = 0) -> str:
        return self._remember(command, self._operator.run(command, status))

    def sees(self, piece: str, command: str = "health --timeout 3") -> str:
        """Repeat a command until its output contains ``piece``."""
        return self._await(piece, command, lambda: self._operator.run(command, None))

    def reads(self, piece: str, process: Terminal) -> str:
        """Wait until a process has logged ``piece``."""
        return self._await(piece, "the log", process.printed)

    def matches_the_page(self, *pieces: str) -> None:
        """Check the blocks that contain these pieces. Pass literals, so that tests/docs/test_runbook.py finds them."""
        seen = "\n".join(self._seen)
        assert not [line for piece in pieces for line in missing_lines(output_block(piece), seen)]

    def _await(self, piece: str, source: str, read: Callable[[], str]) -> str:
        shown = [""]

        def appears() -> bool:
            shown[0] = read()
            if piece in shown[0]:
                return True
            time.sleep(POLL_S)
            return False

        try:
            eventually(appears, REPORTED_WITHIN_S, f"{source} shows {piece!r}")
        finally:
            self._remember(source, shown[0])
        return shown[0]

    def _remember(self, source: str, output: str) -> str:
        sys.stdout.write(f"$ {source}\n{output}\n")
        self._seen.append(output)
        return output

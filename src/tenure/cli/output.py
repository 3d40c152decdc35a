"""What commands write: tables, durations, JSON, log lines, and a stderr that never blocks."""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, TextIO

if TYPE_CHECKING:
    from datetime import datetime

from tenure.core.runtime.logs import BackgroundThread

LINES_MAX: Final = 1000


def table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Align rows in columns, numbers to the right. Ends with a newline."""
    cells = [[_cell(value) for value in row] for row in rows]
    widths = [max([len(title), *(len(row[column]) for row in cells)]) for column, title in enumerate(head)]
    right = [
        bool(rows) and all(isinstance(row[column], (int, float, type(None))) for row in rows)
        for column in range(len(head))
    ]
    lines = []
    for row in [list(head), *cells]:
        parts = [cell.rjust(widths[i]) if right[i] else cell.ljust(widths[i]) for i, cell in enumerate(row)]
        lines.append("  ".join(parts).rstrip() + "\n")
    return "".join(lines)


def _cell(value: object) -> str:
    return "-" if value is None or value == "" else printable(str(value))


def printable(text: str) -> str:
    """Replace control characters. Node ids and metadata come from others, and a terminal would obey them."""
    return "".join(character if character.isprintable() else "?" for character in text.replace("\n", " "))


def duration(seconds: float | None) -> str:
    """Format seconds as ``850 ms``, ``12.3 s``, ``4 m 10 s`` or ``2 h 5 m``."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 3600:
        return f"{whole // 60} m {whole % 60} s"
    return f"{whole // 3600} h {whole % 3600 // 60} m"


def moment(at: datetime | None) -> str:
    """Format a time of the wall clock, as in log lines."""
    return "-" if at is None else at.strftime("%Y-%m-%dT%H:%M:%SZ")


def yes_no(value: object) -> str:
    return "-" if value is None else "yes" if value else "no"


class BackgroundWriter:
    """A stderr or stdout that never raises and never blocks, even if its reader has stopped.

    The stream itself cannot be made non-blocking, because other processes share it. While ``LINES_MAX`` texts wait, further ones are
    dropped, and a line says how many.
    """

    def __init__(self, name: str = "stderr") -> None:
        self._name = name
        self._thread = BackgroundThread(f"tenure-{name}", LINES_MAX, self._report)
        self.finish = self._thread.finish

    def _report(self, dropped: int) -> None:
        self.write(f"tenure: {dropped} lines before this one are missing: nobody read them\n")

    def write(self, text: str) -> None:
        stream = getattr(sys, self._name)
        try:
            number = stream.fileno()
        except (AttributeError, OSError, ValueError):
            # It was closed from the start, or is an object in memory.
            if stream is not None and not stream.closed:
                stream.write(text)
            return
        self._thread.submit(lambda: _write_all(number, text.encode("utf-8", "backslashreplace")))

    def flush(self) -> None:
        """Do nothing: handlers of ``logging`` call this."""


def _write_all(number: int, data: bytes) -> None:
    while data:
        data = data[os.write(number, data) :]


background_stderr: Final = BackgroundWriter()


def emit(text: str) -> None:
    """Write text to stdout and flush it, so that the reader of a pipe gets it at once."""
    sys.stdout.write(text)
    sys.stdout.flush()


def emit_json(value: Any) -> None:
    """Write one JSON object and a newline to stdout."""
    emit(json.dumps(value, ensure_ascii=False, default=str) + "\n")


class _Text(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = f"{_timestamp(record)} {record.levelname:<7} {record.name} {record.getMessage()}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class _Json(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        event, _, detail = record.getMessage().partition(" ")
        entry = {"time": _timestamp(record), "level": record.levelname.lower(), "logger": record.name, "event": event}
        if detail:
            entry["detail"] = detail
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return json.dumps(entry, ensure_ascii=False)


def _timestamp(record: logging.LogRecord) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z"


def configure_logging(level: str, form: str, stream: TextIO | BackgroundWriter) -> None:
    """Send this process's log records of at least ``level`` to a stream, as ``text`` or as ``json``. The library itself never does this."""
    handler: logging.StreamHandler[Any] = logging.StreamHandler(stream)
    handler.setFormatter(_Json() if form == "json" else _Text())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())

"""Tests for CLI output: tables, durations, JSON, log formats and non-blocking error messages."""

from __future__ import annotations

import json
import logging
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import pytest

from tenure.cli import output
from tenure.cli.main import report_error
from tenure.cli.output import LINES_MAX, BackgroundWriter, background_stderr, duration, printable, table
from tenure.core.plain import plain
from tests.cli.support_cli import fill


def test_columns_fit_content_and_numbers_are_right_aligned() -> None:
    text = table(("name", "token"), [("a", 5), ("longer", 12345)])
    assert text == "name    token\na           5\nlonger  12345\n"


def test_empty_table_prints_only_header() -> None:
    assert table(("name", "token"), []) == "name  token\n"


def test_control_characters_are_replaced() -> None:
    assert printable("a\x1b[2Jb\r") == "a?[2Jb?"
    assert "\x1b" not in table(("x",), [("\x1b[31m",)])


def test_multiline_error_is_printed_on_one_line() -> None:
    assert table(("error",), [("500 for /charge/7\nSee the manual",)]) == "error\n500 for /charge/7 See the manual\n"


@pytest.mark.parametrize(
    ("seconds", "text"), [(None, "-"), (0.0304, "30 ms"), (12.34, "12.3 s"), (250, "4 m 10 s"), (7500, "2 h 5 m")]
)
def test_durations(seconds: float | None, text: str) -> None:
    assert duration(seconds) == text


@dataclass
class _Thing:
    id: bytes
    parts: tuple[int, ...]


def test_plain_returns_json_serializable_data() -> None:
    assert json.loads(json.dumps(plain({"a": _Thing(b"\x01\xff", (1, 2))}))) == {"a": {"id": "01ff", "parts": [1, 2]}}


def test_a_json_log_record_is_one_object_with_its_event() -> None:
    record = logging.LogRecord("cluster.x", logging.INFO, __file__, 1, "raft.leader term=%d", (3,), None)
    entry = json.loads(output._Json().format(record))
    assert (entry["event"], entry["detail"], entry["level"]) == ("raft.leader", "term=3", "info")
    assert "raft.leader term=3" in output._Text().format(record)


@contextmanager
def pipe() -> Iterator[tuple[int, int]]:
    """Replace stderr with a pipe, and yield its read and write ends."""
    read, write = os.pipe()
    with os.fdopen(read, "rb"), os.fdopen(write, "w") as stream, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        yield read, write
        # Drain the pipe until the background writer has finished.
        os.set_blocking(read, False)
        while not background_stderr.finish(0.01):
            with suppress(BlockingIOError):
                os.read(read, 1 << 20)


def test_error_is_written_to_stderr() -> None:
    with pipe() as (read, _):
        assert report_error(ValueError("one\ntwo"), 7) == 7
        assert background_stderr.finish(10.0)
        assert os.read(read, 100) == b"tenure: one two\n"


def test_error_on_full_pipe_is_written_later_without_blocking() -> None:
    with pipe() as (read, write):
        fill(write)
        report_error(ValueError("late"), 1)
        assert not background_stderr.finish(0.02)
        received = b""
        while not received.endswith(b"tenure: late\n"):
            received += os.read(read, 1 << 16)


def test_report_error_does_not_raise_without_usable_stderr(monkeypatch: pytest.MonkeyPatch) -> None:
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write, "w") as stream:
        monkeypatch.setattr(sys, "stderr", stream)
        report_error(ValueError("the reader is gone"), 1)
        assert background_stderr.finish(10.0), "the writer must give up instead of blocking"
    report_error(ValueError("closed"), 1)
    monkeypatch.setattr(sys, "stderr", None)
    report_error(ValueError("never was"), 1)
    assert background_stderr.finish(10.0)


def test_output_queue_is_bounded_and_counts_dropped_lines() -> None:
    with pipe() as (read, write):
        fill(write)
        own = BackgroundWriter()
        for number in range(LINES_MAX + 3):
            own.write(f"<{number}>\n")
        received = b""
        while f"<{LINES_MAX - 1}>\n".encode() not in received:
            received += os.read(read, 1 << 16)
        assert own.finish(10.0)
        own.write("<again>\n")
        while not received.endswith(b"<again>\n"):
            received += os.read(read, 1 << 16)
        # The writer thread takes one line off the queue at an arbitrary time, which can split the report in two.
        reports = re.findall(rb"tenure: (\d+) lines were dropped because the output was not being read", received)
        written = len(re.findall(rb"<\d+>", received))
        assert written in (LINES_MAX, LINES_MAX + 1)
        assert written + sum(map(int, reports)) == LINES_MAX + 3

"""Passwords in errors are masked wherever they go, and no text from outside can forge a log line."""

from __future__ import annotations

import contextlib
import logging
import tracemalloc

import pytest

import tenure
from tenure.cli.main import report_error
from tenure.electors.reports.reporter import error_message
from tenure.observe.history import History, LoggingSink, MemorySink
from tenure.runtime import logs
from tenure.runtime.masking import MASKED_MAX_CHARACTERS, error_text
from tenure.strategic import CandidateInfo, Candidates, ScoredStrategy
from tests.electors.support_presence import elections
from tests.support import eventually

MESSAGE = "cannot reach postgresql://app:hunter2@db/shop"
MASKED = "cannot reach postgresql://app:***@db/shop"


def fail(argument: object) -> float:
    raise OSError(MESSAGE)


@pytest.mark.shows("O26")
@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("redis://:p@ss@cache is down", "redis://:***@cache is down"),
        ("host=db Password=hunter2 user=app", "host=db Password=*** user=app"),
        ("https://api:443/v1?api_key=hunter2&page=2", "https://api:443/v1?api_key=***&page=2"),
        ("Settings(password='hunter 2', user='app')", "Settings(password=***, user='app')"),
        ('token="hunter\\"2" is wrong', "token=*** is wrong"),
        ("{'user': 'app', 'password': 'hunter2'}", "{'user': 'app', 'password': ***}"),
        ("truncated: password='hunt", "truncated: password=***"),
        ("smtp://bob@example.com:hunter2@mail is down", "smtp://bob@example.com:***@mail is down"),
        ("cannot reach redis://app@cache:6379", "cannot reach redis://app@cache:6379"),
        ("postgresql://app@db:5432/x?password=p@ss is down", "postgresql://app@db:5432/x?password=*** is down"),
        ("Settings(password=b'hunter2')", "Settings(password=***)"),
        ("truncated: redis://app:hunt", "truncated: redis://app:***"),
        ("redis://app:" + "hunter2" * 500 + "@cache is down", "redis://app:***@cache is down"),
        ("cannot reach redis://cache:6379", "cannot reach redis://cache:6379"),
        ("cannot reach http://[::1]:80", "cannot reach http://[::1]:80"),
        ("Invalid header value b'Bearer sk_live_01234567\\n'", "Invalid header value b'Bearer ***'"),
        ("Bearer authentication failed", "Bearer authentication failed"),
    ],
    ids=range(17),
)
def test_passwords_are_masked(text: str, masked: str) -> None:
    assert error_text(text) == masked


def test_long_quoted_value_needs_little_memory() -> None:
    text = '{"key": "' + "a\\n" * (MASKED_MAX_CHARACTERS // 4) + '"}'
    tracemalloc.start()
    try:
        assert error_text(text) == '{"key": ***}'
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2 * len(text)


@pytest.mark.shows("O26")
def test_error_of_a_leader_is_masked_in_its_report_its_history_and_the_log(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    memory = MemorySink()
    with History(memory, LoggingSink()) as history:
        work = tenure.leader(tenure_local, "import", listeners=[history])(fail)
        with contextlib.closing(work):
            work.start()
            eventually(lambda: MASKED in repr(elections(tenure_local)), 30)
    assert memory.runs()[0].message == MASKED
    logs.flush(30)
    assert f"OSError: {MASKED}" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.shows("O26")
def test_errors_of_supervisors_scorers_and_commands_are_masked(capsys: pytest.CaptureFixture[str]) -> None:
    assert error_message(OSError(MESSAGE), "key: ") == f"key: OSError: {MASKED}"
    result = ScoredStrategy(lambda candidate, now: fail(candidate)).elect(
        Candidates("job", 1, 9.0, 0, (CandidateInfo("a"),))
    )
    assert result.eliminations == {"a": f"scoring raised OSError: {MASKED}"}
    report_error(tenure.Unavailable(MESSAGE), 1)
    assert capsys.readouterr().err == f"tenure: {MASKED}\n"


@pytest.mark.shows("O26", "O30")
@pytest.mark.parametrize("line_break", ["\n", "\r", "\n\n", "\u2028", "\x1b[1E"])
def test_arguments_and_exceptions_cannot_forge_a_line(line_break: str, caplog: pytest.LogCaptureFixture) -> None:
    text = f"a{line_break}forged"
    error = OSError(f"{MESSAGE} {text}")
    vars(error)["__notes__"] = [text]
    logs.Logger("tenure.test").error("job.failed id=%s token=%d error=%r", text, 7, error, exc_info=error)
    lines = logging.Formatter().format(caplog.records[0]).splitlines()
    assert lines[0].startswith(f"job.failed id={repr(text)[1:-1]} token=7 ")
    assert not [line for line in lines if line.startswith("forged") or "hunter2" in line or not line.isprintable()]


@pytest.mark.parametrize(("extra", "end"), [(0, "***"), (1, "*** [and 1 more characters]")])
def test_only_the_beginning_of_a_huge_error_is_searched(extra: int, end: str) -> None:
    text = " postgresql://app:hunter2".rjust(MASKED_MAX_CHARACTERS, "a") + "x" * extra
    assert error_text(text, None).endswith(f"a postgresql://app:{end}")


class Huge(Exception):
    def __init__(self) -> None:
        super().__init__("a" * 5_000_000)


class BrokenAttributes(Exception):
    def __getattr__(self, name: str) -> object:
        raise KeyError(name)


class BrokenText(Exception):
    def __str__(self) -> str:
        raise SystemExit


@pytest.mark.parametrize("kind", [Huge, BrokenAttributes, BrokenText])
def test_leader_goes_on_after_a_hostile_error(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture, kind: type[Exception]
) -> None:
    calls: list[None] = []

    @tenure.leader(tenure_local, "import", pause=3600)
    def work() -> None:
        calls.append(None)
        if len(calls) == 1:
            raise kind

    with work:
        eventually(lambda: len(calls) == 2, 30)
    logs.flush(30)
    assert kind.__name__ in caplog.text
    assert len(caplog.text) < 2 * MASKED_MAX_CHARACTERS

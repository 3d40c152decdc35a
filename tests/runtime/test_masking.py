"""Passwords in errors are masked wherever they go, and no text from outside can forge a log line."""

from __future__ import annotations

import contextlib
import logging
import random
import time
import tracemalloc

import pytest

import tenure
from tenure.cli.main import report_error
from tenure.electors.reports.mishaps import error_message
from tenure.observe.history import History, LoggingSink, MemorySink
from tenure.runtime import logs, masking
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


@pytest.mark.shows("V32")
@pytest.mark.parametrize(
    "template",
    [
        "401 for Authorization: {}",
        "GET /\r\nProxy-Authorization: {}\r\nHost: shop",
        r"b'GET /\r\nAuthorization: {}\r\nHost: shop'",
        "curl -H 'Authorization:{}' https://shop",
        "Cookie: {}\nHost: shop",
    ],
)
@pytest.mark.parametrize("value", ["Basic YTpi", "Token abc", "Bearer abc", "abc", 'Digest user="a", response="b"'])
def test_whole_value_of_a_header_with_credentials_is_masked(template: str, value: str) -> None:
    assert error_text(template.format(value)) == template.format("***")


@pytest.mark.shows("V32")
@pytest.mark.parametrize(
    "name", ["Authorization", "HTTP_AUTHORIZATION", "set-cookie", "X-Api-Key", "PRIVATE-TOKEN", "Stripe-Signature"]
)
@pytest.mark.parametrize(
    ("template", "value"),
    [
        ("{{'{}': {}, 'Host': 'shop'}}", "'Basic YTpi'"),
        ('{{"{}":{}}}', '"Basic YTpi"'),
        ("[(b'{}', {}), (b'host', b'shop')]", "b'Basic YTpi'"),
        ("{{b'{}': {}}}", "b'Basic YTpi'"),
        ('{{"{}": [{}]}}', '"Basic YTpi"'),
        ("{}: {}\nHost: shop", "hunter2"),
    ],
)
def test_header_is_masked_in_each_form_in_which_libraries_print_it(name: str, template: str, value: str) -> None:
    assert error_text(template.format(name, value)) == template.format(name, "***")


@pytest.mark.shows("V32")
@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("X-Api-Key: hunter*2 was rejected", "X-Api-Key: *** was rejected"),
        ("apikey: hunter2, page: 2", "apikey: *** page: 2"),
        ("https://x-access-token:hunter2@github.com/shop", "https://x-access-token:***@github.com/shop"),
        ("client_secret: hunter2", "client_secret: ***"),
        ("Invalid header value b'Basic YWRtaW46aHVudGVyMg==\\n'", "Invalid header value b'Basic ***\\n'"),
    ],
)
def test_text_after_a_single_credential_is_kept(text: str, masked: str) -> None:
    assert error_text(text) == masked


@pytest.mark.parametrize(
    "text",
    [
        "Basic authentication failed",
        "basic internationalization is missing",
        "Authorization failed: the card has expired",
        "invalid token: expired",
        "duplicate key: 17",
        "KeyError: 'X-Api-Key'",
        "columns ('key', 'value') are missing",
        "unknown columns ['cookie', 'milk']",
        "AuthorizationError: the account is closed",
        "shop.errors.MissingAuthorization: the account is closed",
        "Idempotency-Key: bill-17",
        "no row for primary_key: 17",
        "Card authorization: declined by issuer, insufficient funds (order 17)",
        "Card authorization: declined",
        "Payment Authorization: Declined by issuer",
        "Payment(id=17, authorization=None, amount=30, status=declined)",
        "invalid_token: expired",
        "NoSuchKey object-key: reports/17.csv",
        "unknown plan Basic Monthly2027",
    ],
)
def test_ordinary_sentences_are_not_masked(text: str) -> None:
    assert error_text(text) == text


@pytest.mark.shows("V32")
@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("X-Api-Key: Bearer sk_live_0123456789", "X-Api-Key: ***"),
        ("Request(authorization=None, password='hunter2')", "Request(authorization=None, password=***)"),
        ("Request(authorization='Token abc', url='/')", "Request(authorization=***, url='/')"),
        ("Cookie: token='hunter2'", "Cookie: ***"),
        ("HTTP_AUTHORIZATION=Token 9944b0 HOME=/root", "HTTP_AUTHORIZATION=*** HOME=/root"),
        ("GET /x?authorization=abc123&page=2", "GET /x?authorization=***&page=2"),
        ("sent authorization: token abc", "sent authorization: ***"),
        ("sent authorization: custom a1b2", "sent authorization: ***"),
        ("sent cookie: session=abc", "sent cookie: ***"),
        ('HTTP_COOKIE=theme=dark; flag; pref="a,b"; sid=abc\nHOME=/root', "HTTP_COOKIE=***\nHOME=/root"),
        ("<Url>/a.csv?a=1&amp;X-Amz-Signature=0a1b&amp;b=2", "<Url>/a.csv?a=1&amp;X-Amz-Signature=***&amp;b=2"),
        ("GET /a.csv?X-Amz-Expires=60&X-Amz-Signature=0a1b&x=1", "GET /a.csv?X-Amz-Expires=60&X-Amz-Signature=***&x=1"),
        ("HTTP_COOKIE=consent; sessionid=abc", "HTTP_COOKIE=***"),
        ("GET /x?cookie=YWJj==&page=2 failed: 503", "GET /x?cookie=***&page=2 failed: 503"),
        ("GET /x?cookie=a=1; b=2; c=3 failed: 503", "GET /x?cookie=*** failed: 503"),
        ("GET /x?api_signature=0a1b&page=2", "GET /x?api_signature=***&page=2"),
        ("Webhook(valid_signature=False)", "Webhook(valid_signature=False)"),
        ("GET /a.csv?sp=r&sig=0a%2B&se=2027", "GET /a.csv?sp=r&sig=***&se=2027"),
        ("GET /a.csv?Signature=0a1b", "GET /a.csv?Signature=***"),
        ("Task(signature=(a, b), sig=15)", "Task(signature=(a, b), sig=15)"),
    ],
)
def test_header_and_parameter_are_both_masked(text: str, masked: str) -> None:
    assert error_text(text) == masked


def without_headers(text: str) -> str:
    """Mask only URLs and parameters."""
    return masking._PARAMETER.sub(r"\1***", masking._AFTER_USER.sub(masking._without_password, text))


@pytest.mark.parametrize("seed", range(5))
def test_headers_never_uncover_what_is_masked_without_them(seed: int) -> None:
    pieces = [
        *("Authorization: ", "authorization=", "Cookie: ", "cookie=", "X-Api-Key: ", "'X-Auth-Token': ", "Basic "),
        *("('cookie', ", "client_secret: ", "Bearer ", "password=", "token=", "'secret': ", "redis://app:", "@db"),
        *("http://api:443/?", "{}", "{}", "'{}'", '"{}"', "b'{}'", "None", " ", ", ", "; ", "&", "'", "\\n", "\n"),
    ]
    chance = random.Random(seed)
    words = [f"Word{number}OfSixteenLetters" for number in range(8)]
    texts = ["".join(chance.choices(pieces, k=len(words))).format(*words) for _ in range(2000)]
    hidden = [(word, text) for text in texts for word in words if word in text and word not in without_headers(text)]
    assert len(hidden) > 200
    assert [(word, text) for word, text in hidden if word in error_text(text, None)] == []


@pytest.mark.parametrize(
    "piece", ["a", "key=", "key='", "Cookie: ", " cookie: a a", "x-key: ", "('a-", "Basic ", "bearer ", "://a:1/"]
)
def test_time_is_linear_in_the_length_of_the_text(piece: str) -> None:
    def seconds(length: int) -> float:
        began = time.thread_time()
        error_text((piece * length)[:length])
        return time.thread_time() - began

    short, long = (min(seconds(MASKED_MAX_CHARACTERS // part) for _ in range(3)) for part in (20, 1))
    assert long < 100 * short + 0.05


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

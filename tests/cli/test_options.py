"""Tests for option parsing: the precedence of arguments, environment variables and defaults, and error messages."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

import pytest

from tenure._options import Parser
from tenure._settings.option import Option
from tenure._settings.parsers import addresses, count, read_secrets, seconds
from tenure.cli import revoke
from tenure.cluster.net.secrets import SECRETS_FILE_MAX_BYTES
from tenure.runtime.errors import UsageError
from tests.cli.support_cli import environ

LEASE = Option("--lease-time", "seconds of a lease", seconds(1, 100), 60.0)
JSON = Option("--json", "print JSON")
MODE = Option("--mode", "how", str, "fast", choices=("fast", "slow"))
CONNECT = Option("--connect", "where", addresses, required=True)


def parse(options: tuple[Option, ...], argv: list[str], environ: dict[str, str] | None = None) -> argparse.Namespace:
    parser = Parser(prog="t")
    parser.add_options(options)
    return parser.finish(parser.parse_args(argv), environ or {})


def test_argument_overrides_environment_which_overrides_default() -> None:
    assert parse((LEASE,), ["--lease-time", "2"], {"TENURE_LEASE_TIME": "3"}).lease_time == 2.0
    assert parse((LEASE,), [], {"TENURE_LEASE_TIME": "3"}).lease_time == 3.0
    assert parse((LEASE,), []).lease_time == 60.0


@pytest.mark.parametrize(
    ("text", "value"),
    [("1", True), ("yes", True), ("T", True), ("0", False), ("", False), ("f", False), ("OFF", False)],
)
def test_flag_can_be_set_by_environment_variable(text: str, value: bool) -> None:
    assert parse((JSON,), [], {"TENURE_JSON": text}).json is value


def test_trailing_carriage_return_in_variable_is_ignored() -> None:
    assert parse((MODE,), [], {"TENURE_MODE": "slow\r"}).mode == "slow"


def test_empty_variable_counts_as_unset() -> None:
    assert parse((LEASE,), [], {"TENURE_LEASE_TIME": ""}).lease_time == 60.0
    with pytest.raises(UsageError, match="--connect is required"):
        parse((CONNECT,), [], {"TENURE_CONNECT": ""})


@pytest.mark.parametrize(("variable", "forced"), [("TENURE_FORCE", False), ("TENURE_REVOKE_FORCE", True)])
@pytest.mark.shows("I1")
def test_revoke_force_ignores_generic_tenure_force_variable(variable: str, forced: bool) -> None:
    parser = Parser(prog="t")
    revoke.declare(parser)
    found = parser.finish(parser.parse_args(["nightly"]), {variable: "1", "TENURE_CONNECT": "127.0.0.1:7101"})
    assert found.force is forced


@pytest.mark.parametrize(
    ("text", "expected"),
    [("90", 90), ("1e2", 100), ("1.5s", 1.5), ("50ms", 0.05), ("15m", 900), (" 12 h ", 43_200), ("3d", 259_200)],
)
def test_duration_may_have_a_unit(text: str, expected: float) -> None:
    assert seconds(0.05)(text) == expected


def test_invalid_value_error_names_its_source() -> None:
    with pytest.raises(UsageError, match=r"TENURE_LEASE_TIME 'soon': it must be a number of seconds"):
        parse((LEASE,), [], {"TENURE_LEASE_TIME": "soon"})
    with pytest.raises(UsageError, match=r"--lease-time '-1': it must be between 1 and 100 seconds"):
        parse((LEASE,), ["--lease-time=-1"])
    with pytest.raises(UsageError, match=r"TENURE_JSON must be a boolean, got 'perhaps'"):
        parse((JSON,), [], {"TENURE_JSON": "perhaps"})
    with pytest.raises(UsageError, match=r"--mode 'odd': it must be fast or slow"):
        parse((MODE,), ["--mode", "odd"])


def test_a_missing_value_names_option_and_variable() -> None:
    with pytest.raises(UsageError, match=r"--connect is required.*TENURE_CONNECT"):
        parse((CONNECT,), [])


def test_abbreviated_options_are_rejected() -> None:
    with pytest.raises(UsageError, match="unrecognized arguments"):
        parse((LEASE,), ["--lease", "2"])


@pytest.mark.parametrize(
    "text", ["nan", "inf", "-inf", "1e999", "1e308d", "", "0x10", "m", "5M", "5min", "1h30m", "5sm", "-1s"]
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="it must be"):
        seconds()(text)


@pytest.mark.parametrize("text", ["1.5", "many", "", "0", "17"])
def test_invalid_count_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="it must be"):
        count(1, 16)(text)


def test_addresses_are_validated_and_deduplicated() -> None:
    assert addresses("a:1, [::1]:2,a:1,unix:/x") == ("a:1", "[::1]:2", "unix:/x")
    with pytest.raises(UsageError, match="has no port"):
        addresses("a:1,b")
    with pytest.raises(UsageError, match="has an IPv6 zone id, which is only meaningful on one machine"):
        addresses("[fe80::1%eth0]:1")
    with pytest.raises(ValueError, match="at least one address"):
        addresses(" , ")


def test_a_secret_file_is_read_and_never_shown(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_text("0123456789abcdef\n")
    assert read_secrets(str(path)).of_role("peer") == (b"0123456789abcdef",)
    path.write_text("hush")
    with pytest.raises(UsageError, match="the secret is 4 bytes long") as caught:
        read_secrets(str(path))
    assert "hush" not in str(caught.value)
    with pytest.raises(UsageError, match="No such file"):
        read_secrets(str(tmp_path / "none"))


def test_secret_in_place_of_its_path_is_not_shown() -> None:
    secret = bytes(range(32)).hex()
    with pytest.raises(UsageError, match="looks like the secret itself") as caught:
        read_secrets(secret)
    assert secret not in str(caught.value)


def test_oversized_secret_file_is_rejected_not_truncated(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    last = b"\nadmin: " + b"a" * 32
    fill = b"peer: " + b"p" * 16 + b"\n#"
    path.write_bytes(fill + b"#" * (SECRETS_FILE_MAX_BYTES - len(fill) - len(last)) + last)
    assert read_secrets(str(path)).of_role("admin") == (b"a" * 32,)
    path.write_bytes(path.read_bytes() + b"a")
    with pytest.raises(UsageError, match=rf"secret' is larger than {SECRETS_FILE_MAX_BYTES} bytes"):
        read_secrets(str(path))
    path.write_bytes(path.read_bytes() + b"a" * SECRETS_FILE_MAX_BYTES)
    with pytest.raises(UsageError, match="is larger than"):
        read_secrets(str(path))


@pytest.mark.shows("H6")
@pytest.mark.parametrize("encoding", ["ascii", "cp437"])
def test_output_replaces_characters_that_terminal_cannot_encode(encoding: str) -> None:
    program = "from tenure.cli import main; main.COMMANDS['status'] = 'and so on…'; main.run(['--help'], prog='tenure')"
    variables = environ({"PYTHONIOENCODING": encoding})
    shown = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True, check=True)
    assert "and so on?" in shown.stdout
    assert not shown.stderr

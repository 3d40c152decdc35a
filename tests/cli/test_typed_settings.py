"""Variables, paths, URLs and secret files as people type them give the clean result, or an error with the cause."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

import tenure
from tenure._settings.names import SETTINGS
from tenure.cli import main
from tenure.cli.guarded.health_check import HEALTH_CMD
from tenure.cluster.net.secrets import ROLES, parse_secrets
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tenure.stores import lookup

pytestmark = pytest.mark.shows("V19")

SECRET = "0123456789abcdef" * 2
UNEXPANDED = {
    "~/tenure": "starts with ~",
    "~shop/tenure": "starts with ~",
    "$HOME/tenure": "variable",
    "${STATE_DIRECTORY}": "variable",
    '"/volume/tenure"': "quote",
    "'volume/tenure'": "quote",
    '"/volume/tenure" # the volume': "quote",
    "volume # the volume": "comment",
    "data/${HOSTNAME}": "variable",
    "data/node-$HOSTNAME": "variable",
    "data/$(POD_NAME)/raft": "variable",
    'tenure.db"': "quote",
    "/~/tenure": "starts with ~",
}


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


def join(data_dir: str | None = None) -> tenure.Coordinator:
    return tenure.join("unix:node.sock", single=True, data_dir=data_dir, election_timeout=0.05)


@pytest.mark.parametrize("value", ['"hunter2"', "'hunter2'", '""', '"hunter2"\r', "“hunter2”", '"hunter2" # note'])
def test_every_setting_refuses_quotes_without_showing_the_value(value: str) -> None:
    for option in SETTINGS.values():
        with pytest.raises(UsageError, match=f"{option.variable} is enclosed in quotes.*--env-file") as caught:
            option.value_in({option.variable: value})
        assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("value", ['"$A" = "$B"', "test -f 'a b'", "'my check' --fast", '{"zone": "a"}'])
def test_quotes_inside_a_value_are_kept(value: str) -> None:
    assert SETTINGS["NODE_ID"].text_in({"TENURE_NODE_ID": value}) == value


@pytest.mark.parametrize("variable", ["TENURE_CONNECT", "TENURE_ADMIN_PASSWORD", "TENURE_WEB_LISTEN"])
def test_command_refuses_quotes(
    variable: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)
    # Without the refusal, the short password ends the command.
    variables = {"TENURE_CONNECT": "local", "TENURE_ADMIN_PASSWORD": "short", variable: '"local"'}
    assert main.run(["web"], prog="tenure", environ=variables) == 2
    assert f"{variable} is enclosed in quotes" in capfd.readouterr().err


@pytest.mark.parametrize(("path", "cause"), UNEXPANDED.items())
def test_path_that_needs_a_shell_is_refused_everywhere(
    path: str, cause: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(UsageError, match=cause):
        join(path).close()
    with pytest.raises(UsageError, match=cause):
        tenure.connect(f"sqlite:///{path}").close()
    for words in (
        ["node", "--data-dir", path],
        ["node", "--secret-file", path],
        ["node", "--tls-ca", path],
        ["recover", "--listen", "unix:node.sock", "--save", path],
        ["snapshot", "save", path],
        ["snapshot", "restore", "backup", "--listen", "unix:node.sock", "--data-dir", path],
    ):
        assert main.run(words, prog="tenure", environ={}) == 2
        assert cause in capfd.readouterr().err, words
    monkeypatch.setenv("TENURE_DATA_DIR", path)
    with pytest.raises(UsageError, match=f"TENURE_DATA_DIR.*{cause}"):
        join().close()
    assert os.listdir() == []


@pytest.mark.parametrize("typed", ["~/tenure", '"/volume/tenure"'])
def test_data_under_the_literal_name_is_named_and_still_opens(typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    literal = os.path.abspath(typed)
    os.makedirs(literal)
    with join(literal) as first:
        lease = first.acquire("report", lease_time=600)
        assert lease is not None
        lease.release()
    monkeypatch.setenv("TENURE_DATA_DIR", typed)
    with pytest.raises(UsageError) as caught:
        join().close()
    assert literal in caught.value.hint
    monkeypatch.setenv("TENURE_DATA_DIR", literal)
    with join() as second:
        later = second.acquire("report", lease_time=600)
        assert later is not None
        assert later.token > lease.token


def test_directory_that_really_has_such_a_name_is_used() -> None:
    Path("Disk #2").mkdir()
    join("Disk #2/data").close()
    assert os.listdir("Disk #2") == ["data"]


@pytest.mark.parametrize("value", ["$HOSTNAME", "web-$HOSTNAME", "web-${ZONE}", "$(POD_NAME)"])
@pytest.mark.parametrize("setting", ["NODE_ID", "ZONE"])
def test_name_that_every_replica_would_share_is_refused(setting: str, value: str) -> None:
    with pytest.raises(UsageError, match="not expanded"):
        SETTINGS[setting].value_in({f"TENURE_{setting}": value})


def test_health_command_may_be_a_quoted_path() -> None:
    assert HEALTH_CMD.text_in({"TENURE_HEALTH_CMD": '"/my app/check"'}) == '"/my app/check"'


def test_quoted_switch_does_not_turn_off_tls_for_consul(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_SSL", '"true"')
    with pytest.raises(UsageError, match="quotes"):
        lookup.find("consul://127.0.0.1/shop").store()


def test_mongodb_accepts_the_parameters_of_other_drivers_but_no_mistake_in_tls() -> None:
    assert lookup.find("mongodb://127.0.0.1/shop?useNewUrlParser=true&maxIdleTimeMS=0&retryWrites=True").store()
    with pytest.raises(UsageError, match="tls"):
        lookup.find("mongodb://127.0.0.1/shop?tls=True").store()


STORES = [
    "sqlite:///tenure.db",
    "memory://",
    "postgresql://127.0.0.1/shop",
    "redis://127.0.0.1/0",
    "rediss://127.0.0.1/0",
    "mysql://127.0.0.1/shop",
    "mongodb://127.0.0.1/shop",
    "etcd://127.0.0.1/shop",
    "consul://127.0.0.1/shop",
    "zookeeper://127.0.0.1/shop",
    "dynamodb://shop",
    "kubernetes://shop",
]


@pytest.mark.parametrize("url", STORES)
def test_every_store_refuses_a_mistyped_parameter(url: str) -> None:
    for ending, cause in {
        "?namspace=prod": "namspace",
        "?Namespace=prod": "(?i)namespace",
        "&namespace=prod": "wrong separator",
        "?timeout=1?namespace=prod": "wrong separator",
        "?namespace=prod&namespace=test": "more than once",
    }.items():
        with pytest.raises(UsageError, match=cause):
            lookup.find(url + ending).store()


def test_sqlite_accepts_the_url_of_a_sqlalchemy_engine() -> None:
    tenure.connect("sqlite:///tenure.db?check_same_thread=false&timeout=20").close()
    assert os.listdir() == ["tenure.db"]


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (f"# Schlüssel\n{SECRET}\n".encode("latin-1"), 1),
        (f"peer: {SECRET}\r\n# für Müller\r\nclient: {SECRET[::-1]}\r\n".encode("cp1252"), 2),
        (f"client: {SECRET}ä".encode("latin-1"), 1),
        (f"peer: {SECRET}\n\ufeffclient: {SECRET[::-1]}\n".encode(), 2),
        (f"\ufeffpeer: {SECRET}\n\ufeffclient: {SECRET[::-1]}\n".encode(), 2),
        (f"{SECRET}\n{SECRET[::-1]}\u200b\n".encode(), 2),
        (f"peer: {SECRET}\n".encode("utf-16-le"), 1),
    ],
)
def test_text_in_another_encoding_is_not_one_binary_secret(data: bytes, line: int) -> None:
    with pytest.raises(UsageError, match=f"f, line {line} .*UTF-8") as caught:
        parse_secrets(data, "f")
    assert SECRET not in str(caught.value)


def test_binary_secret_is_the_whole_file() -> None:
    generator = random.Random(0)
    files = [start + generator.randbytes(size) for start in (b"\x80", b"#\x80") for size in [24, 32, 64, 1024] * 250]
    for data in [*files, "ein langes Paßwort\n".encode("latin-1"), SECRET.encode().ljust(64, b"\0")]:
        assert parse_secrets(data, "f").pairs() == [(role, data.strip()) for role in ROLES]


def test_only_a_loopback_address_needs_no_secret() -> None:
    for host in ("127.0.0.1", "127.8.9.10", "127.1", "localhost", "[::1]"):
        assert Address.parse(f"{host}:7101").is_loopback
    for host in ("127.example.com", "127.0.0.1.example.com", "127.0.0.256", "128.0.0.1", "[::]"):
        assert not Address.parse(f"{host}:7101").is_loopback

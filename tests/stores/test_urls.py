"""URL objects are accepted wherever a URL is, and a password never appears in any output."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote, urlsplit

import pytest

import tenure
import tenure.aio
from tenure.cli.main import run
from tenure.integrations._environment import connect_as_configured, run_command
from tenure.runtime.masking import mask_urls
from tenure.stores import lookup
from tests.stores.support_servers import Redis
from tests.support.required import library

PASSWORD = "Horse @:/?#%+&="
WRAPPERS: dict[str, Callable[[str], object]] = {
    "RedisDsn": lambda url: library("pydantic", "pydantic").RedisDsn(url),
    "SecretStr": lambda url: library("pydantic", "pydantic").SecretStr(url),
    "SQLAlchemy": lambda url: library("sqlalchemy", "sqlalchemy").make_url(url),
    "Starlette": lambda url: library("starlette", "starlette.datastructures").URL(url),
    "urlsplit": urlsplit,
}


@pytest.fixture(autouse=True)
def _keep_logging(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent CLI commands from replacing the log handlers of the test process."""
    monkeypatch.setattr("tenure.cli.main.configure_logging", lambda *_: None)


@pytest.fixture(scope="module")
def server() -> Iterator[Redis]:
    with Redis().running() as started:
        started.execute("ACL", "SETUSER", "app", "on", f">{PASSWORD}", ">a@b c%zz[", "~*", "&*", "+@all")
        yield started


@pytest.fixture(params=WRAPPERS)
def url(request: pytest.FixtureRequest, server: Redis) -> object:
    password = quote(PASSWORD, safe="")
    return WRAPPERS[request.param](f"redis://app:{password}@127.0.0.1:{server.port}/0?grace=0&max_connections=20")


def test_connect_accepts_a_url_object(url: object) -> None:
    async def connect_async() -> None:
        async with await tenure.aio.connect(url) as coordinator:
            assert coordinator.promises.store == "redis"

    tenure.connect(url).close()
    asyncio.run(connect_async())


def test_integrations_accept_a_url_object(url: object) -> None:
    application = library("starlette", "tenure.integrations.starlette").Tenure(url)
    for settings in ({"CONNECT": url}, application._settings()):
        with connect_as_configured(settings) as coordinator:
            assert coordinator.records.get("absent") is None
    assert run_command({"CONNECT": url, "NAMESPACE": "other"}, ["leases"], "tenure") == 0


def test_postgres_dsn_keeps_its_hosts_and_password() -> None:
    url = "postgresql+asyncpg://app:a%2Fb@one:5432,two:5433/shop?sslmode=require"
    assert lookup.unwrap(library("pydantic", "pydantic").PostgresDsn(url)) == url


def test_unencoded_password_works_if_unambiguous(server: Redis) -> None:
    tenure.connect(f"redis://app:a@b c%zz[@127.0.0.1:{server.port}?grace=0").close()


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://host:5432/shop?user=me@server",
        "postgresql://me@server:secret@[::1]:5432,other/shop?application_name=a@b",
        "sqlite:////srv/a:b@c.db",
    ],
)
def test_at_sign_outside_the_password_is_kept(url: str) -> None:
    assert lookup.find(url).url == url


def test_max_connections_must_be_at_least_one() -> None:
    assert lookup.find("redis://host?max_connections=1").store().max_connections == 1
    for value in ("0", "-1", "1.5", ""):
        with pytest.raises(tenure.UsageError, match=f"at least 1, got {value!r}"):
            lookup.find(f"redis://host?max_connections={value}")


@pytest.mark.parametrize(
    "target",
    [
        *(
            f"{scheme}://app:{password}@127.0.0.1:1/0"
            for scheme in ("redis", "etcd", "mysql")
            for password in ("x@Horse/y", "x@Horse?a=b", "1?grace=horse", "1?namespace=horse", "x#horse", "[horse]")
        ),
        "redis:/app:horse@127.0.0.1:1",
        "postgresql://127.0.0.1:1/shop?password=a&horse",
        "postgresql://127.0.0.1:1/shop;password=horse",
        "unix://app:horse@/run/redis.sock",
        ["redis://app:horse@127.0.0.1:1"],
    ],
    ids=str,
)
def test_password_is_not_shown(target: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_resolve(host: str, *_: object, **__: object) -> Any:
        raise OSError(f"cannot resolve {host}")

    monkeypatch.setattr("socket.getaddrinfo", fail_to_resolve)
    with caplog.at_level("DEBUG", "tenure"), pytest.raises(tenure.CoordinationError) as raised:
        tenure.connect(target, timeout=0.05)
    assert "horse" not in ("".join(traceback.format_exception(raised.value)) + caplog.text).lower()


@pytest.mark.parametrize(
    "line",
    [
        "URL",
        "jobs URL",
        "leases URL",
        "leases --conect URL",
        "leases --connect memory: --timeout URL",
        "lock name URL --connect memory: -- true",
        "lock URL --connect memory: -- true",
        "revoke URL --connect memory:",
        "web --connect memory: --admin-pasword horse",
        "web --connect memory: --listen URL",
    ],
)
def test_command_line_does_not_show_a_misplaced_password(line: str, capfd: pytest.CaptureFixture[str]) -> None:
    url = f"redis://app:horse/{'x' * 100} horse@127.0.0.1:1?sentinel_password=horse"
    assert run([url if word == "URL" else word for word in line.split()], prog="tenure") == 2
    output = "".join(capfd.readouterr())
    assert output
    assert "horse" not in output


@pytest.mark.parametrize("store", ["mysql://host", "mysql://host:3306/shop"])
def test_store_error_is_not_masked_as_password(store: str) -> None:
    message = f"{store}: CREATE command denied to user 'app'@'localhost'; the key is missing, so set a=b"
    assert mask_urls(message) == message


def test_reprs_and_reports_do_not_show_the_password(server: Redis, capfd: pytest.CaptureFixture[str]) -> None:
    url = f"redis://app:{quote(PASSWORD, safe='')}@127.0.0.1:{server.port}?grace=0"
    for command in ("doctor", "init", "leases"):
        run([command, "--connect", url], prog="tenure")
    with tenure.connect(url) as coordinator:
        objects = (coordinator, coordinator.aio, coordinator.promises, lookup.find(url), lookup.find(url).store())
        output = repr(objects) + "".join(capfd.readouterr())
    assert "is ready" in output
    assert "Horse" not in output

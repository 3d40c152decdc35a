"""redis-py writes a socket as ``unix:///path``, which to tenure is the address of a Raft node."""

from __future__ import annotations

import socket
import tempfile
import threading
from collections.abc import Iterator

import pytest

import tenure
from tenure._settings.parsers import is_raft_target
from tenure.cli.main import run
from tenure.errors import ProtocolError

pytestmark = [pytest.mark.quick, pytest.mark.shows("U17")]

ADVICE = "redis://HOST:PORT/DB"


@pytest.fixture
def path() -> Iterator[str]:
    # ``tmp_path`` can be too long for a socket.
    with tempfile.TemporaryDirectory() as directory:
        yield f"{directory}/redis.sock"


@pytest.mark.parametrize(
    "url",
    [
        "unix:///run/redis.sock?db=0",
        "unix:///run/redis.sock?db=0&password=horse",
        "unix://:horse@/run/redis.sock",
        "unix://app:horse@/run/redis.sock?db=1",
    ],
)
def test_url_that_only_redis_uses_is_refused(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(tenure.UsageError, match=ADVICE) as raised:
        tenure.connect(url, timeout=0.05)
    assert run(["leases", "--connect", url], prog="tenure") != 0
    printed = capsys.readouterr().err
    assert ADVICE in printed
    assert "horse" not in f"{raised.value} {printed}"


def test_missing_socket_gets_advice_about_redis(path: str) -> None:
    with pytest.raises(tenure.Unavailable, match=ADVICE):
        tenure.connect(f"unix://{path}", timeout=0.05)


def test_socket_that_answers_like_redis_gets_advice_about_redis(path: str) -> None:
    def answer() -> None:
        with listener.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"-ERR unknown command\r\n")

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        server = threading.Thread(target=answer, daemon=True)
        server.start()
        with pytest.raises(ProtocolError, match=ADVICE):
            tenure.connect(f"unix://{path}")
        server.join()


def test_address_of_a_node_gets_no_advice_about_redis(path: str) -> None:
    with pytest.raises(tenure.Unavailable, match=r"the nodes are running$"):
        tenure.connect(f"unix:{path}", timeout=0.05)


@pytest.mark.parametrize(
    "target", ["unix:///run/node.sock", "unix:/run/a=b@c?.sock", "unix:///run/a.sock,unix:///run/b@1.sock"]
)
def test_sockets_of_nodes_are_still_accepted(target: str) -> None:
    assert is_raft_target(target)

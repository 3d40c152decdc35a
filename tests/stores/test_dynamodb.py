"""DynamoDB as the store, against the moto emulator. moto keeps nothing on disk, so the tests do not restart it."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

from tests.stores.support_providers import PASSWORD, ServerContract
from tests.stores.support_servers import Server
from tests.support.required import needs

# Requests are handled one at a time, because moto's conditional writes are not atomic between threads. They are
# received in parallel, so that a client that is frozen in the middle of a request does not block the others.
MOTO = """
import io, sys, threading, moto.server, werkzeug
app, lock = moto.server.create_backend_app("dynamodb"), threading.Lock()
def serve(environ, start_response):
    environ["wsgi.input"] = io.BytesIO(werkzeug.Request(environ).get_data())
    with lock:
        return app(environ, start_response)
werkzeug.run_simple("127.0.0.1", int(sys.argv[1]), serve, threaded=True)
"""


class Moto(Server):
    def __init__(self) -> None:
        super().__init__()
        self.url = f"dynamodb://leases?region=eu-west-1&endpoint_url=http://127.0.0.1:{self.port}"
        self.command = [sys.executable, "-c", MOTO, str(self.port)]

    def execute(self, *words: Any) -> Any:
        """Send a real request, because moto loads most of its code during the first one."""
        headers = {"X-Amz-Target": "DynamoDB_20120810.ListTables", "Content-Type": "application/x-amz-json-1.0"}
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            connection.request("POST", "/", "{}", headers)
            assert connection.getresponse().status == 200


@pytest.fixture(scope="module")
def server() -> Iterator[Moto]:
    needs("dynamodb", "moto")
    with pytest.MonkeyPatch.context() as patch, Moto().running() as started:
        patch.setenv("AWS_ACCESS_KEY_ID", "testing")
        patch.setenv("AWS_SECRET_ACCESS_KEY", PASSWORD)
        yield started


class TestDynamodb(ServerContract):
    restarts = False

    def test_server_answers_while_another_client_is_frozen_in_a_request(self, server: Moto) -> None:
        with socket.create_connection(("127.0.0.1", server.port)) as frozen:
            frozen.sendall(b"POST / HTTP/1.1\r\nContent-Length: 10\r\n\r\n")
            with self.opened(server.url) as store:
                assert store.read("n/a", 10.0).value is None

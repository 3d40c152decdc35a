"""DynamoDB as the store, against moto, a stand-in. It keeps nothing on disk, so it is not restarted."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.stores.support_providers import PASSWORD, ServerContract
from tests.stores.support_servers import Server
from tests.support_required import needs

# One request at a time: moto's conditional writes are not atomic between threads.
MOTO = """import sys, moto.server, werkzeug
werkzeug.run_simple("127.0.0.1", int(sys.argv[1]), moto.server.create_backend_app("dynamodb"), threaded=False)"""


class Moto(Server):
    def __init__(self) -> None:
        super().__init__()
        self.url = f"dynamodb://leases?region=eu-west-1&endpoint_url=http://127.0.0.1:{self.port}"
        self.command = [sys.executable, "-c", MOTO, str(self.port)]

    def ask(self, *words: Any) -> Any:
        socket.create_connection(("127.0.0.1", self.port), 1).close()


@pytest.fixture(scope="module")
def server() -> Iterator[Moto]:
    needs("dynamodb", "moto")
    with pytest.MonkeyPatch.context() as patch, Moto().running() as started:
        patch.setenv("AWS_ACCESS_KEY_ID", "testing")
        patch.setenv("AWS_SECRET_ACCESS_KEY", PASSWORD)
        yield started


class TestDynamodb(ServerContract):
    restarts = False
    gives_up_s = 5.0

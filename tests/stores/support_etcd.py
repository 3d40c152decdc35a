"""A real etcd server, used both as a store and as the database of the Kubernetes API server."""

from __future__ import annotations

from typing import Any

from tests.stores.support_providers import certificates, http
from tests.stores.support_servers import Server
from tests.support.nodes import free_ports


class Etcd(Server):
    def __init__(self, tls: bool = False) -> None:
        super().__init__()
        self.authority = certificates(self.home) if tls else None
        self.address = f"http{'s' * tls}://127.0.0.1:{self.port}"
        self.url = f"etcd://127.0.0.1:{self.port}"
        self.command = ["etcd", "--listen-client-urls", self.address, "--advertise-client-urls", self.address]
        self.peer = f"http://127.0.0.1:{free_ports(1)[0]}"
        self.command += ["--listen-peer-urls", self.peer, "--heartbeat-interval=20", "--election-timeout=200"]
        self.command += ["--cert-file=server.pem", "--key-file=server.pem"] * tls

    def execute(self, *words: Any) -> Any:
        if not words:
            return http("GET", f"{self.address}/health", None, self.authority)
        return http("POST", f"{self.address}/v3/{words[0]}", words[1], self.authority)

"""A real etcd server, used both as a store and as the database of the Kubernetes API server."""

from __future__ import annotations

import base64
from typing import Any

from tests.stores.support_accounts import printed_setup
from tests.stores.support_providers import PASSWORD, certificates, http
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
        self.command += ["--bcrypt-cost=4"]
        self._needs_login = False

    def execute(self, *words: Any) -> Any:
        if not words:
            return http("GET", f"{self.address}/health", None, self.authority)
        return http("POST", f"{self.address}/v3/{words[0]}", words[1], self.authority, self._root_token())

    def _root_token(self) -> str:
        if not self._needs_login:
            return ""
        root = {"name": "root", "password": PASSWORD}
        return str(http("POST", f"{self.address}/v3/auth/authenticate", root, self.authority)["token"])

    def enable_authentication(self) -> None:
        """Create the user ``shop``, and make the requests for which the printed etcdctl commands stand."""
        for name in ("root", "shop"):
            self.execute("auth/user/add", {"name": name, "password": PASSWORD})
        self.execute("auth/role/add", {"name": "root"})
        self.execute("auth/user/grant", {"user": "root", "role": "root"})
        for line in printed_setup("etcd://shop:password@host").splitlines():
            match line.split():
                case ["etcdctl", "role", "add", role]:
                    self.execute("auth/role/add", {"name": role})
                case ["etcdctl", "role", "grant-permission", role, "--prefix=true", kind, prefix]:
                    keys = (prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1))
                    first, end = (base64.b64encode(key.encode()).decode() for key in keys)
                    permission = {"permType": kind.upper(), "key": first, "range_end": end}
                    self.execute("auth/role/grant", {"name": role, "perm": permission})
                case ["etcdctl", "user", "grant-role", user, role]:
                    self.execute("auth/user/grant", {"user": user, "role": role})
                case _:
                    raise AssertionError(line)
        self.execute("auth/enable", {})
        self._needs_login = True
        self.url = f"etcd://shop:{PASSWORD}@127.0.0.1:{self.port}"

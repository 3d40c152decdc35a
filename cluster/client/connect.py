"""Opens a client of Raft nodes running in other processes."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any, Final

from tenure.cluster.client import replies
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link.connector import TcpConnector, parse_endpoints
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.operations import Operation, OperationRequest, nothing
from tenure.cluster.client.replies import Reply
from tenure.cluster.net.discovery import Discover, Discovery, parse_discover
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.net.tls import Credentials, Tls
from tenure.cluster.protocol.codes import Op
from tenure.core import arguments
from tenure.runtime import logs
from tenure.runtime.env import check_threads
from tenure.runtime.errors import UsageError

_PING: Final = Operation("connect", (int(Op.PING),), nothing, anywhere=True)


class ContactRequest(OperationRequest):
    """The initial ping. It fails early if every endpoint rejects this client with the same kind of error."""

    def __init__(self, dispatcher: Dispatcher, endpoints: list[str], timeout_s: float) -> None:
        super().__init__(dispatcher, _PING, timeout_s)
        self._endpoints = endpoints

    def begin(self) -> None:
        self._dispatcher.on_dial_failed = self._dial_failed
        super().begin()

    def on_reply(self, reply: Reply, base: float) -> None:
        self._dispatcher.on_dial_failed = None
        super().on_reply(reply, base)

    def on_deadline(self, unknown: bool) -> float | None:
        self._dispatcher.on_dial_failed = None
        self.finish(None, replies.unreachable(self._endpoints, self._timeout_s, self._dispatcher.link.failure_info()))
        return None

    def _dial_failed(self) -> None:
        if self._dispatcher.link.failure_info().kind is not None:
            self.on_deadline(False)
            self._dispatcher.withdraw(self)


def open_client(connector: TcpConnector, address: str = "", **options: Any) -> RaftBackend:
    """Open a client for nodes that run in other processes. ``options`` are passed to ``RaftBackend``."""
    client = RaftBackend(connector, **options)
    client.address = address
    client.shutdown.close_when_unreferenced(client)
    return client


def _contact(client: RaftBackend, addresses: list[str]) -> None:
    """Check that a node responds, then close the client. No thread remains, so the program can safely fork."""
    try:
        client.run(ContactRequest(client.dispatcher, addresses, client.timeout_s))
    finally:
        client.shutdown.close(0.0)
        logs.flush()


def opener(
    endpoints: str | Iterable[str],
    secret: Secret,
    tls: Tls | None,
    timeout: arguments.Seconds,
    role: str,
    wait: bool,
    discover: Discover,
    node_id: str | None,
) -> Callable[[], RaftBackend]:
    """Check the arguments, and return a function that opens a client of these nodes. See ``tenure.connect``."""
    addresses = parse_endpoints(endpoints) if discover is None else []
    if role not in ("client", "admin"):
        raise UsageError(f"unknown role {role!r}", 'pass "client", or "admin" for administrative operations')
    secrets = Secrets.of(secret)
    secrets.of_role(role)
    timeout_s = arguments.timeout_s(timeout)
    credentials = None if tls is None else Credentials(tls)
    discovery = None if discover is None else Discovery(parse_discover(discover), credentials)
    connector = TcpConnector(addresses, secrets, timeout_s, credentials, discovery)
    check_threads()
    if wait:
        _contact(RaftBackend(connector, timeout=timeout_s, role=role), addresses or [str(discovery)])
    address = ",".join(sorted(addresses)) or str(discovery)
    return functools.partial(open_client, connector, address, timeout=timeout_s, role=role, node_id=node_id)

"""Queries each node for its own status.

A coordinator cannot do this, because it switches to the Raft leader as soon as it finds it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.client.link.direct import ask_nodes
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.net.tls import Credentials, Tls
from tenure.cluster.platform.env import RealEnv
from tenure.core.runtime.io_thread import IoThread


def query_nodes(
    addresses: Iterable[str], *, secret: Secret = None, tls: Tls | None = None, timeout_s: float = 5.0
) -> dict[str, Any]:
    """Return the status of each node that responds within ``timeout_s``, keyed by address. See ``ask_nodes``."""
    wanted = list(addresses)
    connector = TcpConnector(wanted, Secrets.of(secret), timeout_s, None if tls is None else Credentials(tls))
    io = IoThread("tenure-status", RealEnv)
    try:
        answers = io.run(ask_nodes(io.env, connector, "client", "status", wanted, timeout_s))
    finally:
        io.stop()
    return {address: answer for address, answer in answers.items() if isinstance(answer, dict)}

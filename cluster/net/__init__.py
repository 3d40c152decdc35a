"""The network layer of nodes and clients: handshakes, client connections, and the mesh between peers.

It opens sockets only through ``ports.Env``. After the handshake it treats frames as opaque bytes.
"""

from __future__ import annotations

from tenure.cluster.net.connection import memory_pair, open_client
from tenure.cluster.net.listener import check_exposure
from tenure.cluster.net.node_network import NodeNetwork

__all__ = ["NodeNetwork", "check_exposure", "memory_pair", "open_client"]

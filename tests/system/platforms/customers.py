"""A load balancer and its customers, who place orders, take a lock, send slow requests and keep streams open."""

from __future__ import annotations

import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from random import Random
from typing import Any

from tests.system.platforms.service import Replica, Service
from tests.system.year.deployment import repeating
from tests.system.year.shop import HTTP_PORT

CONNECT_TIMEOUT_S = 2
RESPONSE_TIMEOUT_S = 15
LISTING_INTERVAL_S = 0.7
REQUEST_INTERVAL_S = 0.3
# Enough that both workers of a replica usually have one.
STREAMS = 8
REQUEST_ERRORS = (OSError, http.client.HTTPException)


class NotConnected(OSError):
    """The request was not sent."""


def request(replica: Replica, method: str, path: str, **headers: str) -> Any:
    """Return the decoded response. Raises one of ``REQUEST_ERRORS`` unless its status is 200."""
    with closing(http.client.HTTPConnection(replica.address, HTTP_PORT, timeout=CONNECT_TIMEOUT_S)) as connection:
        try:
            connection.connect()
        except OSError as error:
            raise NotConnected(error) from error
        connection.sock.settimeout(RESPONSE_TIMEOUT_S)
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        if response.status != 200:
            raise http.client.HTTPException(f"status {response.status}")
        return json.load(response)


def _is_open(stream: socket.socket) -> bool:
    try:
        return bool(stream.recv(1 << 16))
    except OSError as error:
        return isinstance(error, BlockingIOError)


class Customers:
    """Sends requests to the replicas that the platform lists as serving.

    Attributes:
        replicas: the platform's most recent list.
        accepted: the orders that a replica has confirmed.
        failures: why each failed request failed.
    """

    def __init__(self, service: Service) -> None:
        self.replicas: list[Replica] = []
        self.accepted: list[int] = []
        self.failures: list[str] = []
        self._service = service
        self._orders = count(1)
        self._random = Random(0)
        self._streams: dict[socket.socket, Replica] = {}

    @property
    def serving(self) -> list[Replica]:
        return [replica for replica in self.replicas if replica.is_serving]

    @contextmanager
    def active(self) -> Iterator[None]:
        self._list_replicas()
        with ExitStack() as stack:
            stack.callback(self._close_streams)
            stack.enter_context(repeating(self._list_replicas, LISTING_INTERVAL_S))
            stack.enter_context(repeating(self._open_streams, REQUEST_INTERVAL_S))
            stack.enter_context(repeating(self._order, REQUEST_INTERVAL_S))
            stack.enter_context(repeating(lambda: self.post("/restock/1"), REQUEST_INTERVAL_S))
            stack.enter_context(repeating(lambda: self.post("/test/slow"), REQUEST_INTERVAL_S))
            yield

    def post(self, path: str) -> bool:
        """Send a request to any replica, and return whether it succeeded."""
        replicas = self.serving
        self._random.shuffle(replicas)
        failure = "no replica is ready"
        for replica in replicas:
            try:
                request(replica, "POST", path)
                return True
            except REQUEST_ERRORS as error:
                failure = f"{path} on {replica.name}: {error}"
                if not (isinstance(error, NotConnected) and self._service.retries_connections):
                    break
        self.failures.append(failure)
        return False

    def _list_replicas(self) -> None:
        self.replicas = self._service.replicas()

    def _order(self) -> None:
        number = next(self._orders)
        if self.post(f"/orders/{number}"):
            self.accepted.append(number)

    def _open_streams(self) -> None:
        addresses = {replica.address for replica in self.replicas}
        for stream, replica in list(self._streams.items()):
            if replica.address not in addresses or not _is_open(stream):
                stream.close()
                del self._streams[stream]
        for replica in self.serving:
            with suppress(OSError):
                for _ in range(STREAMS - list(self._streams.values()).count(replica)):
                    stream = socket.create_connection((replica.address, HTTP_PORT), CONNECT_TIMEOUT_S)
                    stream.setblocking(False)
                    self._streams[stream] = replica
                    stream.sendall(b"GET /test/stream HTTP/1.1\r\nHost: shop\r\n\r\n")

    def _close_streams(self) -> None:
        for stream in self._streams:
            stream.close()

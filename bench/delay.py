"""Add network latency in front of a TCP server, for benchmarks and tests. The proxy itself is ``delay.c``."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median

from bench.build import compiled
from tenure.testing import free_ports


@dataclass(frozen=True)
class DelayProxy:
    """Clients connect to ``address`` instead of the server."""

    address: str
    pid: int

    @contextmanager
    def partitioned(self) -> Iterator[None]:
        """Block all traffic inside this context. As with real TCP, the data sent meanwhile arrives afterwards."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)


@contextmanager
def delayed(address: str, round_trip_s: float) -> Iterator[DelayProxy]:
    """Run a proxy that adds ``round_trip_s`` to each round trip to ``address``, which must be on 127.0.0.1."""
    (port,) = free_ports(1)
    command = [str(compiled("delay")), str(port), address.rpartition(":")[2], str(round(round_trip_s / 2 * 1e6))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline(), "the proxy did not start"
        yield DelayProxy(f"127.0.0.1:{port}", process.pid)


def measured_round_trip_s(round_trip_s: float, count: int = 200) -> float:
    """Return the measured median round trip of one byte through a proxy with this delay."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with delayed(f"127.0.0.1:{listener.getsockname()[1]}", round_trip_s) as proxy:
            host, port = proxy.address.split(":")
            with socket.create_connection((host, int(port))) as client, listener.accept()[0] as server:
                took = []
                for _ in range(count):
                    began = time.perf_counter()
                    client.sendall(b"x")
                    server.sendall(server.recv(1))
                    client.recv(1)
                    took.append(time.perf_counter() - began)
        return median(took)

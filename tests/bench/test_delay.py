"""The delaying proxy that the benchmarks and the multi-region tests use."""

from __future__ import annotations

import socket

import pytest

from bench.delay import delayed, measured_round_trip_s


def test_proxy_adds_the_round_trip() -> None:
    assert measured_round_trip_s(0.01, count=5) >= 0.01


def test_partition_holds_back_data_and_the_end_of_the_stream() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        delayed(f"127.0.0.1:{listener.getsockname()[1]}", 0.02) as proxy,
    ):
        host, port = proxy.address.split(":")
        with socket.create_connection((host, int(port))) as client, listener.accept()[0] as server:
            with proxy.partitioned():
                client.sendall(b"late")
                client.shutdown(socket.SHUT_WR)
                server.settimeout(0.1)
                with pytest.raises(TimeoutError):
                    server.recv(4)
            server.settimeout(20)
            assert (server.recv(4), server.recv(4)) == (b"late", b"")

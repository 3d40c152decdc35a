"""Forks at the moment when one of tenure's threads enters a TLS handshake, and fails if a child is not served."""

from __future__ import annotations

import faulthandler
import os
import random
import socket
import ssl
import sys
import threading
import time
from contextlib import suppress
from typing import Any

import tenure
from tests.cluster.net import crafted

FORKS = 100
HANGS_AFTER_S = 30
# A step of a handshake takes about this long.
STEP_S = 0.001

has_entered = threading.Event()
do_handshake = ssl.SSLObject.do_handshake


def announce_handshake(tls: ssl.SSLObject) -> None:
    has_entered.set()
    do_handshake(tls)


def keep_connecting(address: str, access: dict[str, Any]) -> None:
    while True:
        with suppress(tenure.CoordinationError):
            tenure.connect(address, **access).close()


def present_chains(server: socket.socket, chain: list[bytes]) -> None:
    while True:
        with server.accept()[0] as dialer, suppress(OSError):
            dialer.sendall(crafted.as_acceptor(chain, dialer.recv(65536)))
            dialer.recv(65536)


def main(during: str, address: str, secret: str, *files: str) -> None:
    access: dict[str, Any] = {"secret": secret, "tls": tenure.cluster.Tls(*files) if files else None}
    coordinator = tenure.connect(address, timeout=HANGS_AFTER_S, **access)
    if during == "crafted chains":
        server = socket.create_server(("127.0.0.1", 0))
        chain = [crafted.slow_certificate()] * 60
        threading.Thread(target=present_chains, args=(server, chain), daemon=True).start()
        attacked = tenure.connect(f"127.0.0.1:{server.getsockname()[1]}", wait=False, **access)
        with suppress(tenure.CoordinationError):
            attacked.acquire("never", timeout=1)
    # Replacing the method is how this program learns that a handshake is running.
    ssl.SSLObject.do_handshake = announce_handshake  # type: ignore[method-assign,assignment]
    threading.Thread(target=keep_connecting, args=(address, access), daemon=True).start()
    for number in range(FORKS):
        has_entered.clear()
        assert has_entered.wait(HANGS_AFTER_S)
        time.sleep(random.Random(number).uniform(0, STEP_S))
        if (child := os.fork()) == 0:
            faulthandler.dump_traceback_later(HANGS_AFTER_S, exit=True)
            os._exit(coordinator.acquire(f"child-{number}") is None)
        assert os.waitpid(child, 0)[1] == 0, f"child {number} was not served"


if __name__ == "__main__":
    main(*sys.argv[1:])

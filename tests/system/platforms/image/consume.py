#!/usr/bin/env python3
"""The program in the container of docs/commands.md. It sends its host name and its token to ``daemon.py``."""

from __future__ import annotations

import os
import socket
import time

PORT = 7300


def main() -> None:
    host = socket.gethostname()
    first, second, *_ = socket.gethostbyname(host).split(".")
    with socket.socket(type=socket.SOCK_DGRAM) as test:
        while True:
            test.sendto(f"{host} {os.environ['TENURE_TOKEN']}".encode(), (f"{first}.{second}.0.1", PORT))
            time.sleep(0.05)


if __name__ == "__main__":
    main()

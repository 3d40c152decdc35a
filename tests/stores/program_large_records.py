"""Lists documents through a proxy that sends PostgreSQL's responses in maximum-size TLS records, as hosted proxies do.

Usage: ``program_large_records.py URL``.
"""

from __future__ import annotations

import select
import socket
import ssl
import sys
import threading
from urllib.parse import urlsplit

import trustme

from tenure.stores import Document, lookup

READY_FOR_QUERY = b"Z\0\0\0\5"


def relay(listener: socket.socket, port: int) -> None:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    plain, _ = listener.accept()
    plain.recv(8)
    plain.send(b"S")
    client, server, answer = (
        context.wrap_socket(plain, server_side=True),
        socket.create_connection(("127.0.0.1", port)),
        b"",
    )
    while True:
        if client in select.select([client, server], [], [])[0]:
            server.sendall(client.recv(1 << 16))
        elif (answer := answer + server.recv(1 << 16))[-6:-1] == READY_FOR_QUERY:
            client.sendall(answer)
            answer = b""


if __name__ == "__main__":
    url, listener = sys.argv[1], socket.create_server(("127.0.0.1", 0))
    port = urlsplit(url).port
    threading.Thread(target=relay, args=(listener, port), daemon=True).start()
    store = lookup.find(
        url.replace(f":{port}", f":{listener.getsockname()[1]}") + "?sslmode=require&gssencmode=disable"
    ).store()
    store.open(20)
    for number in range(1, 40):
        store.swap(f"r/{number}", None, Document(str(number), b"x" * 3000), 10)
        assert len(store.scan("r/", None, 10)[0]) == number

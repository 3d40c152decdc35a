"""A bare echo server, which gives an upper bound for any server on this machine's event loop and kernel.

``python -m bench.echo`` prints "HOST:PORT LOOP" once it listens, and runs until its standard input is closed.
"""

from __future__ import annotations

import asyncio
import sys
from typing import cast

from tenure.cluster.platform.env import RealEnv
from tenure.runtime.address import Address
from tenure.runtime.env import new_loop


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


async def serve(loop: asyncio.AbstractEventLoop) -> None:
    listener = await RealEnv(loop).listen(Address("127.0.0.1", 0), Echo)
    sys.stdout.write(f"{listener.address} {type(loop).__module__}\n")
    sys.stdout.flush()
    # The parent holds the other end of standard input, so this server exits whenever the parent does.
    await loop.run_in_executor(None, sys.stdin.read)
    listener.close()


def main() -> None:
    loop = new_loop()
    try:
        loop.run_until_complete(serve(loop))
    finally:
        loop.close()


if __name__ == "__main__":
    main()

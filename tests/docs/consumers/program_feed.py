"""A websocket server that sends each line of the file ``feed`` as an event, from the position in ``?after=``."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from websockets.asyncio.server import serve


def lines_after(position: int) -> list[str]:
    return Path("feed").read_text().split("\n")[position:-1]


async def send_events(client: Any) -> None:
    position = int(client.request.path.partition("?after=")[2])
    while client.close_code is None:
        for line in lines_after(position):
            position += 1
            await client.send(json.dumps({"id": position, "body": line}))
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(client.wait_closed(), 0.1)


async def main() -> None:
    async with serve(send_events, "127.0.0.1", int(sys.argv[1])) as server:
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())

"""A replica with an embedded node and two leader functions, one of which always fails.

Usage: ``program_replica.py NODE_ID ADDRESS ALL_ADDRESSES``.
"""

from __future__ import annotations

import asyncio
import sys

import tenure
from tenure.integrations.starlette import Tenure

node_id, address, addresses = sys.argv[1:]
application = Tenure(
    lambda: tenure.join(
        address, discover=lambda: addresses.split(","), ephemeral=True, replace_after=1, node_id=node_id
    )
)


@application.leader("consumer", lease_time=5)
async def consume(stop: tenure.aio.StopEvent) -> None:
    await stop.wait()


@application.leader("price-feed", lease_time=5)
async def follow_prices(stop: tenure.aio.StopEvent) -> None:
    raise KeyError("FEED_URL")


async def main() -> None:
    async with application.lifespan():
        await asyncio.Event().wait()


asyncio.run(main())

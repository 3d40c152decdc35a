"""A worker with healthy and unhealthy elections, which serves its own metrics. Arguments: STORE_URL METRICS_PORT."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time

import prometheus_client

import tenure
from tenure.integrations.starlette import Tenure
from tenure.observe import PrometheusMetrics


async def main(url: str, port: int) -> None:
    os.environ["TENURE_CONNECT"] = url
    application = Tenure()

    @application.leader("nightly-hangs")
    async def hangs(stop: tenure.aio.StopEvent) -> None:
        await stop.wait()

    metrics = PrometheusMetrics(names={"nightly-quick", "slow", "callback"})
    prometheus_client.start_http_server(port, "127.0.0.1")
    coordinator = await asyncio.to_thread(tenure.connect, url)
    options = tenure.ElectionOptions(lease_time=5, wait_time=30)
    # 85 % of the lease time.
    slow = tenure.LeaderElector(coordinator, options, listeners=[metrics])
    await asyncio.to_thread(slow.run_if_leader_result, "slow", time.sleep, 4.25)
    latch = tenure.LeaderLatch(coordinator, "callback", lease_time=5, listeners=[metrics])
    latch.start()
    quick = tenure.aio.LeaderElector(coordinator, listeners=[metrics])
    async with application.lifespan():
        while True:
            with contextlib.suppress(tenure.CoordinationError):
                await quick.run_if_leader("nightly-quick", asyncio.sleep, 0)
            with contextlib.suppress(tenure.CoordinationError, ValueError):
                await quick.run_if_leader("nightly-fails", asyncio.to_thread, int, "broken")
            await asyncio.sleep(0.3)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))

"""Holds the lease ``job`` and writes records under it until killed. It prints a line once it has started writing.

Usage: ``program_writer.py URL burst|items LEASE_TIME``.
"""

from __future__ import annotations

import asyncio
import itertools
import sys

import tenure

BURST = 4000


async def main(url: str, mode: str, lease_time: str) -> None:
    coordinator = await tenure.aio.connect(url, timeout=60)
    lease = await coordinator.acquire("job", lease_time=float(lease_time), auto_extend=True)
    assert lease is not None

    async def put(number: int) -> None:
        await coordinator.records.put(f"customers/{number:040}", b"billed", lease=lease)
        if number == 50:
            sys.stdout.write(f"{lease.token}\n")
            sys.stdout.flush()

    if mode == "burst":
        await asyncio.gather(*map(put, range(BURST)))
    for number in itertools.count(BURST if mode == "burst" else 0):
        try:
            await put(number)
        except tenure.FencedError:
            return


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

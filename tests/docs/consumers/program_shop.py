"""The ``handle`` of the printed consumers, which writes to the file ``record`` when it begins and ends a message.

It raises while the file ``poison-NUMBER`` exists, and does not return while ``hold-NUMBER`` exists.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import Iterator

WORK_S = 0.1

logging.basicConfig(level=logging.INFO)


def note(event: str, number: int) -> None:
    with open("record", "a") as record:
        record.write(f"{event} {number} {os.getpid()}\n")


def pauses(body: bytes | str) -> Iterator[float]:
    # A change from PostgreSQL has the table and the column before the number.
    number = int(re.findall(r"\d+", os.fsdecode(body))[-1])
    if os.path.exists(f"poison-{number}"):
        raise ValueError(f"cannot handle message {number}")
    note("begin", number)
    yield WORK_S
    while os.path.exists(f"hold-{number}"):
        yield WORK_S
    note("end", number)


def handle_blocking(body: bytes | str) -> None:
    for pause_s in pauses(body):
        time.sleep(pause_s)


async def handle_async(body: bytes | str) -> None:
    for pause_s in pauses(body):
        await asyncio.sleep(pause_s)

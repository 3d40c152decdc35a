"""Tests for stopping the background I/O thread."""

from __future__ import annotations

import asyncio
import threading

from tenure.runtime.env import LoopEnv
from tenure.runtime.io_thread import IoThread


def test_second_stop_does_not_interrupt_the_cleanup() -> None:
    io, cleaned = IoThread("test", LoopEnv), threading.Event()

    async def clean_up() -> None:
        io.stop()
        for _ in range(10):
            await asyncio.sleep(0)
        cleaned.set()

    io.at_end = clean_up
    io.stop()
    assert cleaned.wait(5)

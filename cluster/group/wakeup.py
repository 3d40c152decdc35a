"""A sleep that can be interrupted, on the timers of an ``Env``."""

from __future__ import annotations

import asyncio

from tenure.cluster.platform.ports import Env


class Wakeup:
    """Lets one task sleep until it is woken. A wake-up that comes early ends the next sleep."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._event = asyncio.Event()

    def wake(self) -> None:
        self._event.set()

    async def sleep(self, longest_s: float) -> None:
        timer = self._env.call_later(longest_s, self.wake)
        try:
            await self._event.wait()
        finally:
            timer.cancel()
            self._event.clear()


async def sleep(env: Env, seconds: float) -> None:
    await Wakeup(env).sleep(seconds)

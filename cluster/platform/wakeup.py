"""Lets a coroutine wait for the timers and threads of an ``Env``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from tenure.cluster.platform.ports import Env

Done = Callable[[BaseException | None], None]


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


class Unchanged:
    """Measures for how long consecutive observations have been the same."""

    def __init__(self, env: Env) -> None:
        self._clock = env.clock
        self._observed: object = None
        self._since = 0.0

    def lasts(self, observed: object, seconds: float) -> bool:
        """Record an observation, and return whether it is true and has not changed for this long."""
        if observed != self._observed:
            self._observed = observed
            self._since = self._clock()
        return bool(observed) and self._clock() - self._since >= seconds


async def sleep(env: Env, seconds: float) -> None:
    await Wakeup(env).sleep(seconds)


def completed(start: Callable[[Done], object]) -> asyncio.Future[None]:
    """Start an operation that takes a completion callback, and return its outcome as a future."""
    outcome: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(error: BaseException | None) -> None:
        if outcome.done():
            return
        if error is None:
            outcome.set_result(None)
        else:
            outcome.set_exception(error)

    start(done)
    return outcome

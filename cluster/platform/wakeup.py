"""Lets a coroutine wait for the timers and threads of an ``Env``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tenure.cluster.platform.ports import Env
from tenure.cluster.protocol.limits import HANDSHAKE_TIMEOUT_S

Done = Callable[[BaseException | None], None]

STEP_S: Final = 0.05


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


class PatientTimer:
    """A timeout for another node's response, which runs slower while this process is short of CPU time.

    It waits in short steps, and does not count the time by which a step is late. A process whose event loop is prompt
    therefore waits for ``seconds``, and a starved one for longer, up to ``HANDSHAKE_TIMEOUT_S``. A starved process may
    be late in sending its request or in reading the response, and the other replicas usually have the same load. Giving
    up would cost both sides a new handshake, which makes more requests time out.

    The idea is the local health awareness of Lifeguard (Dadgar, Phillips and Currey, 2018).
    """

    def __init__(self, env: Env, seconds: float, expired: Callable[[], object]) -> None:
        self._env = env
        self._expired = expired
        self._latest = env.clock() + max(seconds, HANDSHAKE_TIMEOUT_S)
        self._wait(seconds)

    def _wait(self, left_s: float) -> None:
        if left_s > STEP_S and self._env.clock() < self._latest:
            self._timer = self._env.call_later(STEP_S, self._wait, left_s - STEP_S)
        else:
            self._timer = self._env.call_later(min(left_s, STEP_S), self._expired)

    def cancel(self) -> None:
        self._timer.cancel()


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

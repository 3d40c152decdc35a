"""The simulated external service that steps call. Its record of effects is the ground truth for all checks."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import tenure
from tests.simulation.jobs.processes import Process, Timeline

# A call that arrives later than this after it started must have been delayed by a freeze.
PROMPT_S = 1.0
BLOCKS_MAX_S = 20.0


class TooManyRequests(Exception):
    """HTTP 429 without a ``Retry-After`` header."""


class CallFaults(NamedTuple):
    """The additional ways in which a job's calls can fail, besides being rejected or timing out.

    Attributes:
        hangs: a call may never return unless its task is cancelled.
        blocks: a call may ignore cancellation, like a thread, and stall before or after reaching the service.
        throttles: rejections are HTTP 429 responses, with or without a retry delay.
    """

    hangs: bool = False
    blocks: bool = False
    throttles: bool = False


class Effect(NamedTuple):
    """Identifies a side effect that must happen exactly once.

    It does not include the idempotency key, so a key that changes by mistake is detected as a duplicate.
    """

    job: str
    id: str
    step: str


@dataclass
class Call:
    """One call to the service.

    Attributes:
        overtaken: the call arrived late, or its key was looked up before it arrived.
        reported: the worker that made the call stayed alive until the step ended.
    """

    key: str
    began: float
    arrived: bool = False
    took_effect: bool = False
    overtaken: bool = False
    reported: bool = False


class Service:
    """An unreliable service that supports idempotency keys.

    Attributes:
        failure_rate: the probability of each kind of failure: a rejection, a timeout, a hang or a stall.
        hanging: the calls that are hanging, keyed by the future that releases them.
        extra_key_s: how much longer than ``key_ttl`` the service remembers a key.
        on_call: called with the calling process just before a call is sent, and again when it arrives.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline, self._random = timeline, timeline.random
        self.failure_rate = self.extra_key_s = self._down_until = 0.0
        self.on_call: Callable[[Process], object] = lambda process: None
        self.calls: defaultdict[Effect, list[Call]] = defaultdict(list)
        self.hanging: dict[asyncio.Future[None], Effect] = {}
        self._by_key: defaultdict[str, list[Call]] = defaultdict(list)
        self._first_seen: dict[str, float] = {}

    def go_down(self, seconds: float) -> None:
        """Fail every call for ``seconds``. Some of them still take effect."""
        self._timeline.note(f"FAULT the service is down for {seconds:.1f} s")
        self._down_until = self._timeline.now + seconds

    def begin(self, effect: Effect, key: str) -> Call:
        call = Call(key, self._timeline.now)
        self.calls[effect].append(call)
        self._by_key[key].append(call)
        return call

    async def send(self, effect: Effect, call: Call, key_ttl: float, call_faults: CallFaults) -> None:
        """Make a call. It has no effect if the service has already processed its key within ``key_ttl``."""
        process: Any = asyncio.get_running_loop()
        key_ttl += self.extra_key_s if key_ttl else 0.0
        blocks = call_faults.blocks and self._random.random() < self.failure_rate
        self.on_call(process)
        await (_block(self._held_up_s()) if blocks else asyncio.sleep(0))
        timeline, draw, answer = self._timeline, self._random, process.create_future()
        refused, times_out = draw.random() < self.failure_rate, draw.random() < self.failure_rate
        times_out |= timeline.now < self._down_until
        hangs = call_faults.hangs and not blocks and draw.random() < self.failure_rate

        def arrive() -> None:
            call.arrived = True
            call.overtaken |= timeline.now - call.began > PROMPT_S
            known = timeline.now < self._first_seen.get(call.key, -key_ttl) + key_ttl
            if not (refused or known or (times_out and draw.random() < 0.5)):
                call.took_effect, self._first_seen[call.key] = True, timeline.now
            timeline.note(f"{process.name} calls {effect} {call} refused={refused} times_out={times_out} hangs={hangs}")
            process.call_later(draw.choice((0.01, 0.05, 0.2, 1.5)), lambda: answer.done() or answer.set_result(None))
            self.on_call(process)

        timeline.at(draw.uniform(0.001, 0.05), arrive)
        await (_block(0.1 + self._held_up_s()) if blocks else answer)
        if hangs:
            await self._hang(effect)
        if refused:
            retry_after = draw.choice((None, 1.0, 5.0)) if call_faults.throttles else None
            if call_faults.throttles and retry_after is None:
                raise TooManyRequests
            raise tenure.NotDone("refused", retry_after=retry_after)
        if times_out:
            raise TimeoutError("no answer")

    def _held_up_s(self) -> float:
        return self._random.choice((0.0, self._random.uniform(0.0, BLOCKS_MAX_S)))

    async def _hang(self, effect: Effect) -> None:
        self.hanging[over := asyncio.get_running_loop().create_future()] = effect
        try:
            await over
        finally:
            del self.hanging[over]

    def has_seen(self, key: str) -> bool:
        """Return whether a call with this key has taken effect, as a lookup or an operator would find out."""
        for call in self._by_key[key]:
            call.overtaken |= not call.arrived
        return key in self._first_seen

    def count(self, effect: Effect) -> int:
        return sum(call.took_effect for call in self.calls.get(effect, ()))


async def _block(seconds: float) -> None:
    """Sleep while ignoring cancellation. At the end of the simulation, the inner task is cancelled directly."""
    sleeping = asyncio.ensure_future(asyncio.sleep(seconds))
    while not sleeping.done():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.shield(sleeping)
    sleeping.result()

"""The external service that the steps call. It counts every effect, so it is the truth against which the engine is checked."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import tenure
from tests.jobs.simulation.processes import Process, Timeline

# A call that takes effect later than this after it began was held up by a freeze.
PROMPT_S = 1.0
BLOCKS_MAX_S = 20.0


class TooManyRequests(Exception):
    """HTTP 429 without a ``Retry-After`` header."""


class Habits(NamedTuple):
    """How the calls of one job go wrong, besides being refused or getting no answer.

    Attributes:
        hangs: a call never returns, unless its task is cancelled.
        blocks: a call ignores cancellation, as a thread does. It is held up for a long time before or after it arrives.
        throttles: a refusal is an HTTP 429, with or without a time to wait.
    """

    hangs: bool = False
    blocks: bool = False
    throttles: bool = False


class Effect(NamedTuple):
    """What must happen once. It does not depend on the idempotency key, so a key that changes shows up as a repetition."""

    job: str
    id: str
    item: int | None
    step: str


@dataclass
class Call:
    """Attributes:
    overtaken: somebody asked about its key before it arrived, or it arrived late.
    reported: its worker lived until the step had ended.
    """

    key: str
    began: float
    arrived: bool = False
    took_effect: bool = False
    overtaken: bool = False
    reported: bool = False


class Service:
    """Attributes:
    trouble: the share of calls that are refused, and also the share of those that time out, hang or block.
    hanging: the calls that hang, by the futures that end them.
    extra_key_s: how much longer than promised it remembers a key.
    on_call: called with a process right before its call leaves, and again when the call has arrived.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline, self._random = timeline, timeline.random
        self.trouble = self.extra_key_s = 0.0
        self.on_call: Callable[[Process], object] = lambda process: None
        self.calls: defaultdict[Effect, list[Call]] = defaultdict(list)
        self.hanging: dict[asyncio.Future[None], Effect] = {}
        self._by_key: defaultdict[str, list[Call]] = defaultdict(list)
        self._first_seen: dict[str, float] = {}

    def begin(self, effect: Effect, key: str) -> Call:
        call = Call(key, self._timeline.now)
        self.calls[effect].append(call)
        self._by_key[key].append(call)
        return call

    async def send(self, effect: Effect, call: Call, key_ttl: float, habits: Habits) -> None:
        """The service ignores a key that it has acted on within ``key_ttl``."""
        process: Any = asyncio.get_running_loop()
        key_ttl += self.extra_key_s if key_ttl else 0.0
        blocks = habits.blocks and self._random.random() < self.trouble
        self.on_call(process)
        await (_block(self._held_up_s()) if blocks else asyncio.sleep(0))
        timeline, draw, answer = self._timeline, self._random, process.create_future()
        refused, times_out = draw.random() < self.trouble, draw.random() < self.trouble
        hangs = habits.hangs and not blocks and draw.random() < self.trouble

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
            retry_after = draw.choice((None, 1.0, 5.0)) if habits.throttles else None
            if habits.throttles and retry_after is None:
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
        """What a lookup or an operator finds out."""
        for call in self._by_key[key]:
            call.overtaken |= not call.arrived
        return key in self._first_seen

    def count(self, effect: Effect) -> int:
        return sum(call.took_effect for call in self.calls.get(effect, ()))


async def _block(seconds: float) -> None:
    """Sleep, and ignore being cancelled. The end of the simulation cancels the inner task too."""
    sleeping = asyncio.ensure_future(asyncio.sleep(seconds))
    while not sleeping.done():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.shield(sleeping)
    sleeping.result()

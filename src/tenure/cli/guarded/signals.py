"""Receives the signals of a process that runs a command, and says what each of them means."""

from __future__ import annotations

import asyncio
import enum
import signal
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from tenure.cli.main import Signalled
from tenure.core.values import Outcome

T = TypeVar("T")


class Effect(enum.Enum):
    """What a signal does, apart from being passed to the command."""

    NONE = enum.auto()  # It is only meant for the command, so it is dropped while none runs.
    INTERRUPT = enum.auto()  # This process exits after the command, which may take as long as it likes.
    STOP = enum.auto()  # The same, but the command is killed after the grace period.


class Relay(NamedTuple):
    """When this process has ``received`` a signal, the command is ``sent`` the same or another one."""

    received: signal.Signals
    sent: signal.Signals
    effect: Effect


Signals: TypeAlias = "asyncio.Queue[Relay]"


def unchanged(effect: Effect, *numbers: signal.Signals) -> list[Relay]:
    return [Relay(number, number, effect) for number in numbers]


# A command that ends by itself gets its signals as if it had been started directly.
TASK_SIGNALS: Final = (
    *unchanged(Effect.STOP, signal.SIGTERM, signal.SIGHUP),
    *unchanged(Effect.INTERRUPT, signal.SIGINT, signal.SIGQUIT),
    *unchanged(Effect.NONE, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH),
)


def listen(relays: Iterable[Relay], announce: Callable[[Relay], None] = lambda relay: None) -> Signals:
    """Install handlers that put signals into the returned queue. Ignored signals (``nohup``) stay ignored."""
    signals: Signals = asyncio.Queue()

    def receive(relay: Relay) -> None:
        announce(relay)
        signals.put_nowait(relay)

    loop = asyncio.get_running_loop()
    for relay in relays:
        if signal.getsignal(relay.received) != signal.SIG_IGN:
            loop.add_signal_handler(relay.received, receive, relay)
    # Ignore Ctrl-Z. It would suspend this process, which renews the lease, while the command keeps running.
    loop.add_signal_handler(signal.SIGTSTP, lambda: None)
    return signals


async def next_terminating_signal(signals: Signals) -> int:
    """Return the next signal that ends this process, skipping those that only a running command has a use for."""
    while (relay := await signals.get()).effect is Effect.NONE:
        pass
    return relay.received


async def until_signal(work: Coroutine[Any, Any, T], signals: Signals) -> T:
    """Return the result of ``work``, or cancel it and raise ``Signalled`` if a signal arrives first.

    If ``work`` completes despite the cancellation, its result is cleaned up: a lease is released, and a coordinator is
    closed.
    """
    task = asyncio.ensure_future(work)
    number = asyncio.ensure_future(next_terminating_signal(signals))
    await asyncio.wait({task, number}, return_when=asyncio.FIRST_COMPLETED)
    if not number.done():
        number.cancel()
        return task.result()
    from tenure._coordinator import AsyncCoordinator
    from tenure.core.api.lease import AsyncLease

    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled() and task.exception() is None:
        result = task.result()
        if isinstance(result, AsyncLease):
            await result.release(Outcome.NOT_STARTED)
        elif isinstance(result, AsyncCoordinator):
            await result.aio.close()
    raise Signalled(number.result())

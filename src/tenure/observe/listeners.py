"""Listeners: your own code that follows the runs of an elector."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.observe.delivery import flush_all

__all__ = ["ElectionEvent", "ElectionListener", "flush"]

FLUSH_LIMIT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class ElectionEvent:
    """What happened to one run.

    Events compare equal by the fields from ``name`` to ``detail``.

    Attributes:
        name: the stored name.
        reason: see the methods of ``ElectionListener``; empty for ``on_elected``.
        node_id, slot, token: of the lease; None without one.
        error: the exception of the action, or of the attempt to get the name.
        detail: after a loss: what was known then, such as the last renewal and the state of the connection.
        run_id: 32 hexadecimal digits, the same in all events of a run.
        outcome: see ``on_ended``; empty until the work has ended.
        began_at, at: when the wait for the name ended, and when this event happened. Seconds since 1970, by the wall clock.
        waited, held: the seconds from the call to the end of that wait, and from then to this event.
        warnings: how often the lease was reported as nearly over; 0 until the work has ended.
    """

    name: str
    reason: str = ""
    node_id: str | None = None
    slot: int | None = None
    token: int | None = None
    error: BaseException | None = None
    detail: str = ""
    run_id: str = field(default="", compare=False)
    outcome: str = field(default="", compare=False)
    began_at: float = field(default=0.0, compare=False)
    at: float = field(default=0.0, compare=False)
    waited: float = field(default=0.0, compare=False)
    held: float = field(default=0.0, compare=False)
    warnings: int = field(default=0, compare=False)


class ElectionListener:
    """Derive a class from this, override the methods that you need, and give an instance to electors: ``listeners=[…]``.

    Each listener is called on a daemon thread of its own, soon after the event, in the order of events, and never twice at once.
    Its exceptions are logged. Up to 10,000 calls wait for a slow listener. More are dropped, and that is logged. ``flush`` waits
    for all calls, and so does the exit of the interpreter, for 1.5 s.
    """

    def on_elected(self, event: ElectionEvent) -> None:
        """The name was granted. Either ``on_released`` or ``on_lost`` follows."""

    def on_lost(self, event: ElectionEvent) -> None:
        """The lease ended before you released it, and its work may still run. ``reason`` is a ``LossReason``."""

    def on_released(self, event: ElectionEvent) -> None:
        """The work has ended, and the name is released. ``reason``: ``"completed"``, ``"failed"``, ``"cancelled"`` or
        ``"not_started"``."""

    def on_skipped(self, event: ElectionEvent) -> None:
        """The name was not granted, and the action did not run.

        ``reason``: ``"held"``; ``"not_elected"`` for a strategic elector; or ``"unavailable"``, if a decorator with
        ``failure_mode="skip"`` met the outage in ``error``.
        """

    def on_action_failed(self, event: ElectionEvent) -> None:
        """The action, or the work or a callback of a latch, raised ``error``. ``reason`` is the type of the exception.

        ``on_released`` or ``on_lost`` is called, too, when the lease ends.
        """

    def on_ended(self, event: ElectionEvent) -> None:
        """The work has ended. This is the last event after ``on_elected`` or ``on_unled``, also if the lease was lost long before.

        ``outcome``: ``"completed"``, ``"failed"``, ``"cancelled"``, ``"lost"``, ``"not_started"`` or ``"unled"``. ``reason`` is a
        ``LossReason`` if the lease was lost, and otherwise empty.
        """

    def on_unanswered(self, event: ElectionEvent) -> None:
        """The wait for the name ended in ``error``. ``reason``: ``"unavailable"`` in an outage; ``"given_up"`` if the caller was
        cancelled or interrupted."""

    def on_unled(self, event: ElectionEvent) -> None:
        """After ``on_unanswered``, a decorator with ``failure_mode="run_anyway"`` starts the action without a lease."""

    def on_listener_failed(self, event: ElectionEvent) -> None:
        """A listener of the same elector raised ``error``. ``reason`` is the name of its method."""


METHODS: Final = tuple(name for name in vars(ElectionListener) if name.startswith("on_"))


def checked(listeners: Iterable[ElectionListener], *more: ElectionListener | None) -> tuple[ElectionListener, ...]:
    """Return the listeners, and those of ``more`` that are given. Raises UsageError for anything else."""
    if isinstance(listeners, ElectionListener) or not isinstance(listeners, Iterable):
        raise UsageError(f"listeners is {type(listeners).__name__}", "give a list of ElectionListener objects")
    found = (*listeners, *(each for each in more if each is not None))
    for each in found:
        if not isinstance(each, ElectionListener):
            raise UsageError(
                f"a listener is {type(each).__name__}", "give a History, a metrics object, or your own ElectionListener"
            )
        for method in METHODS:
            if not callable(getattr(each, method)):
                raise UsageError(
                    f"{type(each).__name__}.{method} is not a method", "leave it out if you do not need it"
                )
            if inspect.iscoroutinefunction(getattr(each, method)):
                raise UsageError(
                    f"{type(each).__name__}.{method} is a coroutine function, and listeners are called on a thread",
                    "write it as def, and use loop.call_soon_threadsafe in it",
                )
    return found


def flush(limit: arguments.Seconds = FLUSH_LIMIT_S) -> bool:
    """Wait until the listeners of this process have heard everything so far.

    Args:
        limit: seconds, 0 to 1 day.

    Returns:
        Whether they have, in time.

    Raises:
        UsageError: a bad ``limit``.
    """
    return flush_all(arguments.limit_s(limit, "limit"))

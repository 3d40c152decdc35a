"""Listeners, which let applications receive events about the runs of an elector."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from tenure.core import arguments
from tenure.observe.delivery import flush_all
from tenure.runtime.errors import UsageError

__all__ = ["ElectionEvent", "ElectionListener", "flush"]

FLUSH_LIMIT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class ElectionEvent:
    """An event in one run of an elector.

    Only the fields from ``name`` to ``detail`` are used when events are compared.

    Attributes:
        name: the full lease name, as stored in the backend.
        reason: depends on the event, see ``ElectionListener``. Empty for ``on_elected``.
        node_id, slot, token: the lease's holder, slot and fencing token, or None if there is no lease.
        error: the exception raised by the action, or while acquiring the lease.
        detail: diagnostics for a lost lease, such as the last renewal and the connection state.
        run_id: 32 hexadecimal digits that are the same in all events of a run.
        outcome: see ``ElectionListener.on_ended``. Empty until the action has ended.
        began_at: when the wait for the lease ended, as a Unix timestamp.
        at: when this event happened, as a Unix timestamp.
        waited: the seconds spent waiting for the lease.
        held: the seconds from the end of that wait until this event.
        warnings: the number of warnings that the lease was about to expire. 0 until the action has ended.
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
    """Base class for election listeners. Override the methods that you need, and pass an instance in ``listeners=``.

    Each listener is called on its own daemon thread shortly after each event, in order and never concurrently.
    Exceptions that it raises are logged. Up to 10,000 events are queued for a slow listener, and further events are
    dropped with a warning. Use ``flush`` to wait for the queue to drain. At exit, the interpreter waits for up to 1.5
    seconds.
    """

    def on_elected(self, event: ElectionEvent) -> None:
        """Called when the lease is acquired. Either ``on_released`` or ``on_lost`` follows."""

    def on_lost(self, event: ElectionEvent) -> None:
        """Called when the lease is lost before it was released, so the action may still be running.

        ``reason`` is a ``LossReason``.
        """

    def on_released(self, event: ElectionEvent) -> None:
        """Called when the action has ended and the lease is released.

        ``reason`` is ``"completed"``, ``"failed"``, ``"cancelled"`` or ``"not_started"``.
        """

    def on_skipped(self, event: ElectionEvent) -> None:
        """Called when the lease was not acquired, so the action did not run.

        ``reason`` is ``"held"`` if another process holds the lease, or ``"not_elected"`` if a strategic elector did not
        choose this process. It is ``"unavailable"`` if the backend was unreachable and a decorator with
        ``failure_mode="skip"`` skipped the action. In that case, ``error`` is the exception.
        """

    def on_action_failed(self, event: ElectionEvent) -> None:
        """Called when the action, a leader's function or a latch's callback raises ``error``.

        ``reason`` is the name of the exception type. ``on_released`` or ``on_lost`` is still called when the lease
        ends.
        """

    def on_ended(self, event: ElectionEvent) -> None:
        """Called when the action has ended, even if the lease was lost much earlier.

        This is the last event of a run that began with ``on_elected`` or ``on_unled``. ``outcome`` is ``"completed"``,
        ``"failed"``, ``"cancelled"``, ``"lost"``, ``"not_started"`` or ``"unled"`` (ran without a lease). ``reason`` is
        a ``LossReason`` if the lease was lost, and empty otherwise.
        """

    def on_unanswered(self, event: ElectionEvent) -> None:
        """Called when waiting for the lease ends with the exception in ``error``.

        ``reason`` is ``"unavailable"`` for an outage, or ``"given_up"`` if the wait was cancelled or interrupted.
        """

    def on_unled(self, event: ElectionEvent) -> None:
        """Called when a decorator with ``failure_mode="run_anyway"`` starts the action without a lease.

        This follows ``on_unanswered``.
        """

    def on_listener_failed(self, event: ElectionEvent) -> None:
        """Called when any listener of the same elector raises an exception.

        ``error`` is the exception, and ``reason`` is the name of the method that raised it.
        """


METHODS: Final = tuple(name for name in vars(ElectionListener) if name.startswith("on_"))


def checked(listeners: Iterable[ElectionListener]) -> tuple[ElectionListener, ...]:
    """Validate and return ``listeners``. Raises UsageError if one is invalid."""
    if isinstance(listeners, ElectionListener) or not isinstance(listeners, Iterable):
        raise UsageError(
            f"listeners must be a list, got {type(listeners).__name__}", "pass a list of ElectionListener objects"
        )
    found = tuple(listeners)
    for each in found:
        if not isinstance(each, ElectionListener):
            raise UsageError(
                f"each listener must be an ElectionListener, got {type(each).__name__}",
                "pass a History, a metrics object, or an instance of your own subclass",
            )
        for method in METHODS:
            if not callable(getattr(each, method)):
                raise UsageError(
                    f"{type(each).__name__}.{method} is not a method",
                    "remove the attribute if you do not need this event",
                )
            if inspect.iscoroutinefunction(getattr(each, method)):
                raise UsageError(
                    f"{type(each).__name__}.{method} is a coroutine function, but listeners are called on a thread",
                    "define it with def, and use loop.call_soon_threadsafe to reach your event loop",
                )
    return found


def flush(limit: arguments.Seconds = FLUSH_LIMIT_S) -> bool:
    """Wait until all events so far have been delivered to the listeners in this process.

    Args:
        limit: the maximum time to wait in seconds, from 0 to 1 day.

    Returns:
        True if all events were delivered in time.

    Raises:
        UsageError: ``limit`` is invalid.
    """
    return flush_all(arguments.limit_s(limit, "limit"))

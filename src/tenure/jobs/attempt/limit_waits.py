"""Tracks how one call of user code waits for ``Limit`` objects, so that a backlog does not make its run fail."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

from tenure.core.api.lease import release_all_soon
from tenure.electors.context import AnyLease
from tenure.jobs.attempt.claim import ClaimLost
from tenure.jobs.model.errors import NonRetryableError
from tenure.runtime.errors import LockTimeout
from tenure.runtime.waiters import while_blocked


class LimitWaits:
    """The waits of one invocation. It implements ``context.LockObserver``, and is thread-safe.

    Between two steps, the first wait for each limit suspends the timeout. Otherwise, every call in a long enough wait
    queue would time out before it got a slot. Further waits do count, so that an endless polling loop still times out.

    Args:
        age: returns the seconds since the call started.
        resources: the lease names that the run itself holds.

    Attributes:
        withdrawn: the call has timed out, been cancelled or returned to the queue.
        errors: the timeouts of waits for a first slot.
    """

    # Cancelling a step would leave its run in doubt.
    allows_cancellation = False

    def __init__(self, age: Callable[[], float], resources: tuple[str, ...]) -> None:
        self._age = age
        self._resources = resources
        self.withdrawn = self._abandoned = False
        self._interruption: BaseException | None = None
        self._lock = threading.RLock()
        self._seen_since_step: set[str] = set()
        self._admitted: set[str] = set()
        self._suspending: dict[object, str] = {}
        self._suspended_at = self._suspended_s = 0.0
        self._slots: list[AnyLease] = []
        self.errors: list[BaseException] = []

    def step_reached(self) -> None:
        self._seen_since_step = set()

    @contextlib.contextmanager
    def waiting(self, name: str, is_limit: bool) -> Iterator[Callable[[AnyLease], object]]:
        if name in self._resources:
            raise NonRetryableError(f"this job already holds the lease {name!r}: give the Limit a different name")
        wait = object()
        was_withdrawn = self.withdrawn
        is_waiting = True

        def check() -> None:
            # A wait that began after the timeout may belong to cleanup code, which must still run.
            if self.withdrawn and not was_withdrawn:
                raise ClaimLost("the attempt ended while it was waiting for a Limit")

        def interrupt() -> None:
            if is_waiting:
                check()
                if self._interruption is not None:
                    raise self._interruption

        def admitted(slot: AnyLease) -> None:
            nonlocal is_waiting
            is_waiting = False
            with self._lock:
                self._admitted.add(name)
                # A lock must exclude others for as long as its block runs, even in an abandoned call.
                if is_limit:
                    self._slots = [each for each in (*self._slots, slot) if not each._state.reason]
            self._end(wait)
            if self._abandoned:
                self.release_slots()
            check()

        with self._lock:
            if name not in self._seen_since_step:
                self._seen_since_step.add(name)
                self._suspended_at = self._suspended_at if self._suspending else self._age()
                self._suspending[wait] = name
        previous = while_blocked.get()
        try:
            while_blocked.set(interrupt)
            yield admitted
        except LockTimeout as error:
            # A retry takes the earlier slots again, so it might never get further. Such attempts must be counted.
            if name not in self._admitted:
                self.errors.append(error)
            raise
        finally:
            is_waiting = False
            while_blocked.set(previous)
            self._end(wait)

    def interrupt(self, error: BaseException) -> None:
        """Make the blocking wait that is in progress raise ``error``, unless it gets its slot first."""
        with self._lock:
            self._interruption = error if self._suspending else None

    def _end(self, wait: object) -> None:
        with self._lock:
            if self._suspending.pop(wait, None) is not None and not self._suspending:
                self._suspended_s += self._age() - self._suspended_at
                self._interruption = None

    def release_slots(self) -> None:
        """Release the slots of a call that was abandoned but is still running, so that it cannot block other runs."""
        with self._lock:
            slots, self._slots, self._abandoned = self._slots, [], True
        release_all_soon(slots)

    def counted_age(self) -> tuple[float, bool]:
        """Return the seconds that count toward the timeout, and whether the timeout is suspended now."""
        with self._lock:
            suspended = bool(self._suspending)
            return (self._suspended_at if suspended else self._age()) - self._suspended_s, suspended

    def queued_s(self) -> float:
        """Return how long the call has been waiting for its first slot of a limit, or 0 if it is not."""
        with self._lock:
            return self._age() - self._suspended_at if set(self._suspending.values()) - self._admitted else 0.0

    def got_no_slot(self, error: BaseException) -> bool:
        """Return whether an exception, or every member of an exception group, ended a wait for a first slot."""
        members = getattr(error, "exceptions", None)
        errors = members if isinstance(members, tuple) and members else (error,)
        return all(any(each is own for own in self.errors) for each in errors)

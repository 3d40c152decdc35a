"""What ``serve`` and the integrations need from a leader, latch, supervisor or job."""

from __future__ import annotations

from abc import ABC, abstractmethod


class Service(ABC):
    """Work that runs in the background. It closes in two steps, so that several services can close at the same time.

    Attributes:
        _started_in: ``this_process()`` at the start, if the service runs on threads that a fork would not copy.
    """

    _started_in: object = None

    @abstractmethod
    def _begin_closing(self) -> None:
        """Tell the work to stop. This is idempotent, and does not block."""

    @abstractmethod
    async def _wait_closed(self) -> None:
        """Return once the work has ended."""

"""The notifications that all workers receive. New runs need none, because the backend wakes one worker for each."""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args

Kind = Literal["cancel", "control", "joined", "left"]


class Message(NamedTuple):
    """A notification broadcast to all workers. Workers also poll, so a lost message only causes a delay.

    ``subject`` is the run's key for ``"cancel"``, the worker's lease name for ``"joined"``, and the fingerprint of the
    jobs that have stopped for ``"left"``. ``"control"`` signals that an operator has given a command.
    """

    kind: Kind
    subject: str = ""

    def __str__(self) -> str:
        return f"{self.kind},{self.subject}"

    @classmethod
    def parse(cls, text: str) -> Message | None:
        """Parse a message, or return None if this release does not recognize it."""
        kind, subject, *_ = f"{text},".split(",")
        return next((cls(each, subject) for each in get_args(Kind) if each == kind), None)

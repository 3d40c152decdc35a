"""Values of several kinds, and a job that is retried with one of them as its step's result."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import tenure
from tenure.jobs import Run, RunState
from tests.jobs.support_jobs import QUICK

Outcome = enum.Enum("Outcome", "PAID DECLINED")
Access = enum.Flag("Access", "READ WRITE DELETE")


class Order:
    class Status(str, enum.Enum):
        OPEN = "open"


@dataclass
class Payment:
    id: str


class Pair(NamedTuple):
    left: int
    right: int


class Text(str):
    pass


def local_enum(*bases: type) -> Any:
    class Local(*bases, enum.Enum):  # type: ignore[misc]  # mypy cannot follow computed bases
        PAID = "paid"

    return Local.PAID


def local_object() -> object:
    class Local:
        pass

    return Local()


def retried(
    coordinator: tenure.Coordinator,
    result: object,
    use: Callable[[Any], object] = lambda result: result,
    between: Callable[[], object] = lambda: None,
    **options: Any,
) -> tuple[RunState, list[Any]]:
    """Make two attempts, and return the run and what ``use`` made of the step's result in each."""
    seen = []

    @tenure.job(coordinator, "job", max_attempts=2, **QUICK)
    def job(run: Run) -> None:
        seen.append(use(run.step("charge", lambda key: result, **options)))
        if run.attempt == 1:
            raise OSError

    job.run("a")
    between()
    return job.run("a"), seen


def branch(result: object) -> str:
    match result:
        case Payment(id="declined"):
            return "declined"
        case {"status": "paid"}:
            return "paid"
        case [_, _]:
            return "two"
    return "other"

"""Decorators: write an elector above a function, and it runs only where its name is granted.

``failure_mode`` decides what happens in an outage, and nothing else. If others hold the name, the call is always skipped. A bad
name, a refused secret and the function's own errors are always raised. A run without a lease is marked: ``current_lease`` returns
None, ``assert_leader`` raises, ``runs_unled`` is true, and the result is ``Unled``.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Literal, ParamSpec, Protocol, TypeAlias, TypeVar, overload

from tenure.core.errors import UsageError
from tenure.electors.blocking import LeaderElector
from tenure.electors.decorators.call_names import NameSource
from tenure.electors.decorators.wrappers import FailureMode, decorator
from tenure.electors.results import RunResult, Unled
from tenure.electors.tasks import AsyncLeaderElector

P = ParamSpec("P")
T = TypeVar("T")
OrFunction: TypeAlias = T | Callable[[], T]


class Decorator(Protocol):
    """Decorates a plain function."""

    def __call__(self, function: Callable[P, T], /) -> Callable[P, T | None]: ...


class ResultDecorator(Protocol):
    """Decorates a plain function whose callers get a result object."""

    def __call__(self, function: Callable[P, T], /) -> Callable[P, RunResult[T] | Unled[T]]: ...


class AsyncDecorator(Protocol):
    """Decorates a coroutine function."""

    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> Callable[P, Coroutine[Any, Any, T | None]]: ...


class AsyncResultDecorator(Protocol):
    """Decorates a coroutine function whose callers get a result object."""

    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> Callable[P, Coroutine[Any, Any, RunResult[T] | Unled[T]]]: ...


@overload
def leader_only(
    elector: OrFunction[LeaderElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: Literal[False] = False,
) -> Decorator: ...
@overload
def leader_only(
    elector: OrFunction[LeaderElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[True]
) -> ResultDecorator: ...
@overload
def leader_only(
    elector: OrFunction[AsyncLeaderElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: Literal[False] = False,
) -> AsyncDecorator: ...
@overload
def leader_only(
    elector: OrFunction[AsyncLeaderElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: Literal[True],
) -> AsyncResultDecorator: ...
def leader_only(
    elector: OrFunction[LeaderElector] | OrFunction[AsyncLeaderElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: bool = False,
) -> Any:
    """Run the decorated function only where its name is granted. Elsewhere a call returns None.

    Generator functions are refused. Iterate inside ``with elector.leading(name):`` instead.

    Args:
        elector: a ``LeaderElector`` for functions, or an ``AsyncLeaderElector`` for coroutine functions. Its options hold for every
            call. Or a function that returns one, called at each call.
        name: a name; a name with parameters of the function in braces, such as ``"report-{region}"``; or a function that takes the
            call's arguments and returns the name. Parameters in braces must be texts or integers.
        failure_mode: what a call does in an outage. ``"raise"``: raise ``Unavailable`` or ``Indeterminate``. ``"skip"``: behave as
            if the name was not granted. ``"run_anyway"``: run without a lease, maybe in several processes at once: see
            ``runs_unled``. If the raft group answers, its answer counts.
        result: return ``Elected``, ``Skipped``, ``ActionFailed``, ``LeaseLost`` or ``Unled``.

    Raises:
        UsageError: when decorated: an elector that does not fit the function, a bad name, or a bad ``failure_mode``. When called: a
            bad name, or a function that returned work that has not run yet.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     @tenure.leader_only(tenure.LeaderElector(coordinator), "report-{region}")
    ...     def report(region: str) -> str:
    ...         return tenure.current_lease().name
    ...     report("eu")
    'report-eu'
    """
    if not isinstance(elector, (LeaderElector, AsyncLeaderElector)) and (
        isinstance(elector, type) or not callable(elector)
    ):
        raise UsageError(
            f"the elector of a decorator is {type(elector).__name__}", "give a LeaderElector or an AsyncLeaderElector"
        )
    return decorator(elector, name, failure_mode, result)

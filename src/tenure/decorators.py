"""Decorators: write an elector above a function, and it runs only where its name is granted.

``failure_mode`` decides what happens in an outage, and nothing else. If others hold the name, the call is always skipped. A bad
name, a refused secret and the function's own errors are always raised. A run without a lease is marked: ``current_lease`` returns
None, ``assert_leader`` raises, ``runs_unled`` is true, and the result is ``Unled``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator
from typing import Any, Literal, ParamSpec, Protocol, TypeAlias, TypeVar, overload

from tenure._call_names import NameSource
from tenure._wrappers import FailureMode, decorator
from tenure.aio_elector import AsyncLeaderElector, AsyncLeaderGroupElector
from tenure.cluster.errors import UsageError
from tenure.elector import LeaderElector, LeaderGroupElector
from tenure.results import RunResult, Unled

P = ParamSpec("P")
T = TypeVar("T")
Y = TypeVar("Y")
S = TypeVar("S")
R = TypeVar("R")
OrFunction: TypeAlias = T | Callable[[], T]


class Decorator(Protocol):
    """Decorates a plain function or a generator function."""

    @overload
    def __call__(self, function: Callable[P, Generator[Y, S, R]], /) -> Callable[P, Generator[Y, S, R | None]]: ...
    @overload
    def __call__(self, function: Callable[P, T], /) -> Callable[P, T | None]: ...


class ResultDecorator(Protocol):
    """Decorates a plain function whose callers get a result object."""

    def __call__(self, function: Callable[P, T], /) -> Callable[P, RunResult[T] | Unled[T]]: ...


class AsyncDecorator(Protocol):
    """Decorates a coroutine function or an async generator function."""

    @overload
    def __call__(self, function: Callable[P, AsyncGenerator[Y, S]], /) -> Callable[P, AsyncGenerator[Y, S]]: ...
    @overload
    def __call__(self, function: Callable[P, AsyncIterator[Y]], /) -> Callable[P, AsyncIterator[Y]]: ...
    @overload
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
    elector: OrFunction[LeaderElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[False] = False
) -> Decorator: ...
@overload
def leader_only(
    elector: OrFunction[LeaderElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[True]
) -> ResultDecorator: ...
@overload
def leader_only(
    elector: OrFunction[AsyncLeaderElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[False] = False
) -> AsyncDecorator: ...
@overload
def leader_only(
    elector: OrFunction[AsyncLeaderElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[True]
) -> AsyncResultDecorator: ...
def leader_only(
    elector: OrFunction[LeaderElector] | OrFunction[AsyncLeaderElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: bool = False,
) -> Any:
    """Run the decorated function only where its name is granted. Elsewhere a call returns None, and a generator yields nothing.

    The lease of a generator spans the iteration: from its first step until it ends or is closed.

    Args:
        elector: a ``LeaderElector`` for functions and generators, or an ``AsyncLeaderElector`` for coroutine functions and async
            generators. Its options hold for every call. Or a function that returns one, called at
            each call.
        name: a name; a name with parameters of the function in braces, such as ``"report-{region}"``; or a function that takes the
            call's arguments and returns the name. Parameters in braces must be texts or integers.
        failure_mode: what a call does in an outage. ``"raise"``: raise ``Unavailable`` or ``Indeterminate``. ``"skip"``: behave as
            if the name was not granted. ``"run_anyway"``: run without a lease, maybe in several processes at once: see
            ``runs_unled``. If the raft group answers, its answer counts.
        result: return ``Elected``, ``Skipped``, ``ActionFailed``, ``LeaseLost`` or ``Unled``. Not for generators.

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
    _check_elector(
        elector, (LeaderElector, AsyncLeaderElector), (LeaderGroupElector, AsyncLeaderGroupElector), "leader_group_only"
    )
    return decorator(elector, name, failure_mode, result)


@overload
def leader_group_only(
    elector: OrFunction[LeaderGroupElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[False] = False
) -> Decorator: ...
@overload
def leader_group_only(
    elector: OrFunction[LeaderGroupElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[True]
) -> ResultDecorator: ...
@overload
def leader_group_only(
    elector: OrFunction[AsyncLeaderGroupElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: Literal[False] = False,
) -> AsyncDecorator: ...
@overload
def leader_group_only(
    elector: OrFunction[AsyncLeaderGroupElector], name: NameSource, *, failure_mode: FailureMode = "raise", result: Literal[True]
) -> AsyncResultDecorator: ...
def leader_group_only(
    elector: OrFunction[LeaderGroupElector] | OrFunction[AsyncLeaderGroupElector],
    name: NameSource,
    *,
    failure_mode: FailureMode = "raise",
    result: bool = False,
) -> Any:
    """Run the decorated function in up to ``max_leaders`` places at once. Each call leads a slot of its own, with a token of its
    own.

    The arguments are those of ``leader_only``, with a group elector.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     @tenure.leader_group_only(tenure.LeaderGroupElector(coordinator), "resize")
    ...     def resize() -> int:
    ...         return tenure.current_lease().slot
    ...     resize()
    0
    """
    _check_elector(
        elector, (LeaderGroupElector, AsyncLeaderGroupElector), (LeaderElector, AsyncLeaderElector), "leader_only"
    )
    return decorator(elector, name, failure_mode, result)


def _check_elector(elector: object, wanted: tuple[type, ...], others: tuple[type, ...], instead: str) -> None:
    if not isinstance(elector, wanted) and (isinstance(elector, type) or not callable(elector)):
        hint = (
            f"give one to {instead}"
            if isinstance(elector, others)
            else f"give a {wanted[0].__name__} or an {wanted[1].__name__}"
        )
        raise UsageError(f"the elector of a decorator is {type(elector).__name__}", hint)

"""The name that a decorated call leads: a text, a text with arguments of the call in it, or the result of a function.

Nothing in a format string is evaluated. A field is the name of a parameter, and its value must be a text or an integer.
"""

from __future__ import annotations

import inspect
import string
from collections.abc import Callable
from typing import Any, Final

from tenure.core.errors import UsageError

NameSource = str | Callable[..., str]

_PLAIN: Final = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.KEYWORD_ONLY,
)
_FIELD_RULE: Final = (
    "write the name of a parameter alone, such as report-{region}, or give a function that returns the name"
)


class CallName:
    """Makes the name for each call of one function.

    Args:
        naming: a text with or without fields, or a function of the call's arguments.
        function: the decorated function.
        check: raises for a bad name.

    Raises:
        UsageError: a field that is no parameter, a text that cannot become a name, or a function without a signature.
    """

    def __init__(self, naming: NameSource, function: Callable[..., object], check: Callable[[str], object]) -> None:
        shown = getattr(function, "__qualname__", type(function).__qualname__)
        try:
            self._shown = inspect.signature(function)
        except (TypeError, ValueError):
            raise UsageError(f"{shown} has no signature", "decorate a function of your own that calls it") from None
        # An inner decorator may add arguments that the function's own signature shows.
        self._taken = _own_signature(function, self._shown)
        self._ask: Callable[..., str] | None = None
        self._pieces: list[tuple[str, str | None]] = []
        # The name of every call, if it has no fields.
        self._plain: str | None = None
        if isinstance(naming, str):
            self._pieces = _pieces(naming)
            for _, field in self._pieces:
                if field is not None:
                    self._check_field(naming, field, shown)
            if all(field is None for _, field in self._pieces):
                self._plain = "".join(text for text, _ in self._pieces)
            # Refuse here what no argument could make a name. Each call checks its own name.
            check("".join(text if field is None else text + "0" for text, field in self._pieces))
        elif callable(naming):
            if inspect.iscoroutinefunction(naming):
                raise UsageError("the name is a coroutine function", "give a plain function that returns the name")
            self._ask = naming
        else:
            raise UsageError(
                f"the name is {type(naming).__name__}",
                "give a text, or a function of the call's arguments that returns one",
            )

    def __call__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the name for one call.

        Raises:
            TypeError: the function does not take these arguments, or a field's parameter is missing.
            UsageError: a field's argument is neither a text nor an integer.
            BaseException: an exception of your own function.
        """
        self._taken.bind(*args, **kwargs)
        if self._ask is not None:
            return self._ask(*args, **kwargs)
        if self._plain is not None:
            return self._plain
        bound = self._shown.bind(*args, **kwargs)
        bound.apply_defaults()
        return "".join(
            text if field is None else text + _said(field, bound.arguments[field]) for text, field in self._pieces
        )

    def _check_field(self, naming: str, field: str, shown: str) -> None:
        parameter = self._shown.parameters.get(field)
        if parameter is None or parameter.kind not in _PLAIN:
            raise UsageError(
                f"the name {naming!r} has the field {{{field}}}, which is no single parameter of {shown}", _FIELD_RULE
            )


def _own_signature(function: Callable[..., object], shown: inspect.Signature) -> inspect.Signature:
    try:
        return inspect.signature(function, follow_wrapped=False)
    except ValueError:
        # A function written in C, such as one of ``functools.lru_cache``.
        return shown


def _pieces(naming: str) -> list[tuple[str, str | None]]:
    """Split a format string into texts, each with the field that follows it."""
    try:
        parsed = list(string.Formatter().parse(naming))
    except ValueError as error:
        raise UsageError(f"the name {naming!r} is not a valid format string: {error}", _FIELD_RULE) from None
    for _, field, spec, conversion in parsed:
        if field is not None and (spec or conversion or not field.isidentifier()):
            raise UsageError(f"the name {naming!r} has a field that is not just a parameter's name", _FIELD_RULE)
    return [(text, field) for text, field, _, _ in parsed]


def _said(field: str, value: object) -> str:
    # By the methods of the base types: Python versions differ in how they format members of enumerations.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return int.__repr__(value)
    raise UsageError(
        f"the argument {field} is {type(value).__name__}, but only texts and integers can be part of a name",
        "give a function that returns the name",
    )

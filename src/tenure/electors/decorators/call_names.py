"""Builds the lease name for a call to a decorated function, from a fixed string, a format string or a function.

Format strings cannot contain expressions. Each field must name a parameter whose value is a string or an integer.
"""

from __future__ import annotations

import inspect
import string
from collections.abc import Callable
from typing import Any, Final

from tenure.runtime.errors import UsageError

NameSource = str | Callable[..., str]

_NAMED_PARAMETER_KINDS: Final = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.KEYWORD_ONLY,
)
_FIELD_RULE: Final = "use a plain parameter name, as in report-{region}, or pass a function that returns the lease name"


class CallName:
    """Builds the lease name for each call of one decorated function.

    Args:
        source: a string, optionally with format fields, or a function that takes the call's arguments.
        function: the decorated function.
        check: raises an exception if a name is invalid.

    Raises:
        UsageError: a field is not a parameter, the string can never produce a valid name, or the function's signature
            cannot be inspected.
    """

    def __init__(self, source: NameSource, function: Callable[..., object], check: Callable[[str], object]) -> None:
        shown = getattr(function, "__qualname__", type(function).__qualname__)
        try:
            self._signature = inspect.signature(function)
        except (TypeError, ValueError):
            raise UsageError(
                f"the signature of {shown} cannot be inspected", "wrap it in your own function and decorate that"
            ) from None
        # An inner decorator may supply some arguments itself, so calls are checked against the wrapper's signature.
        self._wrapper_signature = _own_signature(function, self._signature)
        self._name_function: Callable[..., str] | None = None
        self._pieces: list[tuple[str, str | None]] = []
        # The fixed name, if the string has no fields.
        self._fixed_name: str | None = None
        if isinstance(source, str):
            self._pieces = _pieces(source)
            for _, field in self._pieces:
                if field is not None:
                    self._check_field(source, field, shown)
            if all(field is None for _, field in self._pieces):
                self._fixed_name = "".join(text for text, _ in self._pieces)
            # Fail early if no arguments could produce a valid name. The actual name is checked again on each call.
            check("".join(text if field is None else text + "0" for text, field in self._pieces))
        elif callable(source):
            if inspect.iscoroutinefunction(source):
                raise UsageError(
                    "name must not be a coroutine function", "pass a plain function that returns the lease name"
                )
            self._name_function = source
        else:
            raise UsageError(
                f"name must be a string or a function, got {type(source).__name__}",
                "pass the lease name, or a function that builds it from the call's arguments",
            )

    def __call__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the lease name for one call.

        Raises:
            TypeError: the arguments do not match the function's signature.
            UsageError: an argument that is used in the name is neither a string nor an integer.
            BaseException: any exception from a user-supplied naming function.
        """
        self._wrapper_signature.bind(*args, **kwargs)
        if self._name_function is not None:
            return self._name_function(*args, **kwargs)
        if self._fixed_name is not None:
            return self._fixed_name
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return "".join(
            text if field is None else text + _format_field(field, bound.arguments[field])
            for text, field in self._pieces
        )

    def _check_field(self, source: str, field: str, shown: str) -> None:
        parameter = self._signature.parameters.get(field)
        if parameter is None or parameter.kind not in _NAMED_PARAMETER_KINDS:
            raise UsageError(
                f"the field {{{field}}} in the name {source!r} is not a named parameter of {shown}", _FIELD_RULE
            )


def _own_signature(function: Callable[..., object], shown: inspect.Signature) -> inspect.Signature:
    try:
        return inspect.signature(function, follow_wrapped=False)
    except ValueError:
        # Wrappers written in C, such as those of ``functools.lru_cache``, have no signature of their own.
        return shown


def _pieces(source: str) -> list[tuple[str, str | None]]:
    """Split a format string into pairs of literal text and the field that follows it."""
    try:
        parsed = list(string.Formatter().parse(source))
    except ValueError as error:
        raise UsageError(f"the name {source!r} is not a valid format string: {error}", _FIELD_RULE) from None
    for _, field, spec, conversion in parsed:
        if field is not None and (spec or conversion or not field.isidentifier()):
            raise UsageError(f"the name {source!r} has a field that is not a plain parameter name", _FIELD_RULE)
    return [(text, field) for text, field, _, _ in parsed]


def _format_field(field: str, value: object) -> str:
    # Call the base types' methods directly, because Python versions format enum members differently.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return int.__repr__(value)
    raise UsageError(
        f"the argument {field} must be a string or an integer to be used in a lease name, got {type(value).__name__}",
        "pass a function that returns the lease name instead of a format string",
    )

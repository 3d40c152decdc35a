"""Lets several functions take the same keyword arguments, which are declared once, as the fields of a dataclass."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from dataclasses import fields
from typing import Any, Concatenate, ParamSpec, TypeVar

from tenure.runtime.errors import UsageError

P = ParamSpec("P")
First = TypeVar("First")
Options = TypeVar("Options")
R = TypeVar("R")


def takes(
    settings: Callable[P, Options],
) -> Callable[[Callable[[First, str, Options], R]], Callable[Concatenate[First, str, P], R]]:
    """Wrap a function of ``(first, name, settings)`` so that it takes the fields of ``settings`` as keywords."""
    declared: Any = settings
    known = {each.name for each in fields(declared)}

    def decorate(function: Callable[[First, str, Options], R]) -> Any:
        signature = inspect.signature(function)
        *own, last = signature.parameters.values()

        @functools.wraps(function)
        def with_keywords(*args: Any, **keywords: Any) -> R:
            for name in keywords.keys() - known - {each.name for each in own}:
                hint = f"the options are {', '.join(sorted(known))}"
                raise UsageError(f"{function.__name__}() has no option {name}=", hint)
            given = {name: keywords.pop(name) for name in known & keywords.keys()}
            return function(*args, **keywords, **{last.name: declared(**given)})

        public: Any = with_keywords
        public.__signature__ = signature.replace(parameters=[*own, *inspect.signature(declared).parameters.values()])
        return public

    return decorate

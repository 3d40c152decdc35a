"""Turns a failed import of an optional dependency into an error that names the extra to install."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tenure.runtime.errors import UsageError


class MissingExtra(UsageError, ModuleNotFoundError):
    """An optional package is not installed. You can catch this like any other failed import."""


@contextmanager
def extra(name: str) -> Iterator[None]:
    """Wrap imports that require the optional extra ``name``, raising ``MissingExtra`` if one fails."""
    try:
        yield
    except ModuleNotFoundError as error:
        package = str(error.name).partition(".")[0]
        raise MissingExtra(
            f"the package {package} is not installed", f"install it with: pip install 'tenure[{name}]'"
        ) from None

"""Wording that messages share."""

from __future__ import annotations

from collections.abc import Iterable

_program = "tenure"


def program() -> str:
    """Return what the user types to run tenure's commands, for a hint."""
    return _program


def set_program(name: str) -> None:
    """Make this process's hints name a framework's command, which knows the application's backend."""
    global _program  # noqa: PLW0603 - a process belongs to one application
    _program = name


def plural(count: int, noun: str) -> str:
    """Return a count with a regular noun, such as ``1 run`` or ``2 runs``."""
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"


def common_prefix(prefix: str, texts: Iterable[str]) -> str:
    """Return the longest start of ``prefix`` with which all ``texts`` start too."""
    for text in texts:
        while not text.startswith(prefix):
            prefix = prefix[:-1]
    return prefix

"""Wording that messages share."""

from __future__ import annotations

import re
from collections.abc import Iterable

_program = "tenure"


def program() -> str:
    """Return what the user types to run tenure's commands, for a hint."""
    return _program


def set_program(name: str) -> None:
    """Make this process's hints name a framework's command, which knows the application's backend."""
    global _program  # noqa: PLW0603 - a process belongs to one application
    _program = name


def shell_word(text: str) -> str:
    """Return ``text`` as one word of a suggested command.

    Unlike the quotes of ``shlex.quote``, backslashes also protect the text if the command is pasted together with the
    quotes that surround it in a message.
    """
    return re.sub(r"[^\w@%+:,./-]", lambda found: _escaped(found[0]), text) or '""'


def _escaped(character: str) -> str:
    if character.isprintable():
        return f"\\{character}" if character.isascii() else character
    return "$'" + "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogatepass")) + "'"


def option_value(text: str) -> str:
    """Return what follows the name of an option in a suggested command, starting with the separator."""
    return ("=" if text.startswith("-") else " ") + shell_word(text)


def run_words(job: str, id: str) -> str:
    """Return the words that name a run in a suggested ``jobs`` command. Options may follow them."""
    if "\0" in id:
        # A shell would drop this character, and so name another run.
        return f"{shell_word(job)} ID"
    return f"{shell_word(job)} {'--id=' if id.startswith('-') else ''}{shell_word(id)}"


def plural(count: int, noun: str) -> str:
    """Return a count with a regular noun, such as ``1 run`` or ``2 runs``."""
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"


def common_prefix(prefix: str, texts: Iterable[str]) -> str:
    """Return the longest start of ``prefix`` with which all ``texts`` start too."""
    for text in texts:
        while not text.startswith(prefix):
            prefix = prefix[:-1]
    return prefix

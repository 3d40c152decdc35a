"""An operator who types what messages say."""

from __future__ import annotations

import io
import shlex
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout

from tenure.cli import main
from tests.advice.hints import commands_in, outline
from tests.support import eventually

WITHIN_S = 60.0


class Operator:
    """Runs commands in this process, with ``variables`` as their environment."""

    def __init__(self) -> None:
        self.variables = {"TENURE_TIMEOUT": "30"}

    def run(self, command: str, status: int | None = 0) -> str:
        """Return all output. A ``status`` of None accepts any."""
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            try:
                ended: object = main.run(shlex.split(command), prog="tenure", environ=self.variables)
            except SystemExit as error:
                ended = error.code
        assert status in (None, ended), f"{command}: {ended}\n{output.getvalue()}"
        return output.getvalue()

    def sees(self, piece: str, source: str | Callable[[], str] = "health --timeout 1") -> str:
        """Repeat a command or a function until its output contains ``piece``, and return that output."""
        shown = [""]

        def appears() -> bool:
            shown[0] = source() if callable(source) else self.run(source, None)
            return piece in shown[0]

        try:
            eventually(appears, WITHIN_S)
        except AssertionError:
            raise AssertionError(f"{piece!r} is not in {shown[0]}") from None
        return shown[0]

    def follow(self, hint: str, text: str, extra: str = "", status: int | None = 0, /, **blanks: str) -> str:
        """Run a command from ``text``, and return its output.

        Args:
            hint: which command, as ``hints`` lists it. Write it as a literal, so that ``test_hints`` finds it.
            extra: options that the message or the command itself asks for, such as ``--yes``.
            blanks: values for placeholders. ``HOST_PORT`` fills in ``HOST:PORT``.
        """
        wanted = hint.split()
        found = [each for each in commands_in(text) if outline(each).split()[: len(wanted)] == wanted]
        assert found, f"no '{hint}' in {text}"
        words = [blanks.get(word.replace(":", "_"), word) for word in shlex.split(found[0])]
        return self.run(f"{shlex.join(words)} {extra}", status)

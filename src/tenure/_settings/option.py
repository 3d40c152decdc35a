"""One setting, which is both an option of the command line and a variable."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from tenure.runtime.errors import UsageError
from tenure.runtime.switches import switch_is_on
from tenure.runtime.unexpanded import variable_text

Variables: TypeAlias = Mapping[str, str]
PREFIX: Final = "TENURE_"


@dataclass(frozen=True, slots=True)
class Option:
    """A command-line option that can also be set by an environment variable.

    Attributes:
        flag: the option's name, such as ``--lease-time``.
        help: a short description, including the unit. The variable name and the default are appended to it.
        read: converts the string value, and raises UsageError or ValueError if it is invalid. None makes the option a
            boolean flag.
        default: the value to use if neither the option nor the variable is set.
        required: whether either the option or the variable must be set.
        metavar: the placeholder for the value in the help output.
        choices: the allowed values. If empty, any value is allowed.
        named: overrides the variable name, for options whose default variable already has another meaning.
        choice: options with the same ``choice`` are alternatives, of which only one gets a value: the one on the
            command line, or else the first whose variable is set. Any of them satisfies ``required``.
        is_for_shell: a shell reads the value, so it may be in quotes.
    """

    flag: str
    help: str
    read: Callable[[str], Any] | None = None
    default: Any = None
    required: bool = False
    metavar: str = "VALUE"
    choices: tuple[str, ...] = ()
    named: str = ""
    choice: str = ""
    is_for_shell: bool = False

    @property
    def dest(self) -> str:
        return self.flag.removeprefix("--").replace("-", "_")

    @property
    def variable(self) -> str:
        return self.named or PREFIX + self.dest.upper()

    def text_in(self, environ: Variables) -> str:
        """Return the variable's text. An empty variable counts as unset, because that is how systemd resets one."""
        if self.is_for_shell:
            return environ.get(self.variable, "").strip()
        return variable_text(self.variable, environ)

    def value_in(self, environ: Variables) -> Any:
        """Return the variable's value, or else the default. Raises UsageError."""
        if self.read is None:
            return switch_is_on(self.variable, environ=environ)
        text = self.text_in(environ)
        return self.parse(text, self.variable) if text else self.default

    def parse(self, text: str, source: str) -> Any:
        """Convert ``text``, or raise a UsageError that names ``source``."""
        assert self.read is not None
        try:
            if self.choices and text not in self.choices:
                raise ValueError(f"it must be {' or '.join(self.choices)}")
            return self.read(text)
        except UsageError as error:
            raise UsageError(f"{source}: {error.detail}", error.hint) from None
        except ValueError as error:
            raise UsageError(f"{source} {text!r}: {error}", f"{self.flag}: {self.help}") from None

"""Command options, read from the command line or the environment (``TENURE_LEASE_TIME`` for ``--lease-time``).

An invalid value raises ``UsageError`` with a one-line message that names the option or the variable. This module
is outside the ``cli`` package because the framework integrations parse their own commands with it too.
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NoReturn

from tenure._settings.arguments import tls_of
from tenure._settings.names import CONNECT, TLS
from tenure._settings.option import Option
from tenure._settings.selection import client_target, in_namespace
from tenure.runtime.errors import UsageError

if TYPE_CHECKING:
    from tenure._connect_raft import Tls
    from tenure._coordinator import AsyncCoordinator, Coordinator

# Marks a word as positional. No word of a command line can contain it.
_OPERAND: Final = "\0"


class Parser(argparse.ArgumentParser):
    """An argument parser that raises UsageError instead of exiting.

    Attributes:
        surplus: the hint to show for unexpected positional arguments, instead of "unrecognized arguments".
        advice: the start of the hint for any other error, which then refers to the help.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        kwargs.setdefault("allow_abbrev", False)
        super().__init__(*args, **kwargs)
        self.options: list[Option] = []
        self.surplus = ""
        self.advice = ""

    def parse_with_operands(self, argv: Sequence[str], operands: Sequence[str]) -> argparse.Namespace:
        """Parse ``argv``, and then ``operands`` as positional strings, even if they begin with a dash.

        ``parse_intermixed_args`` does not honor ``--`` in all versions of Python.
        """
        found = self.parse_intermixed_args([*argv, *(_OPERAND + word for word in operands)])
        for name, value in vars(found).items():
            if isinstance(value, str):
                setattr(found, name, value.removeprefix(_OPERAND))
            elif isinstance(value, list):
                setattr(found, name, [word.removeprefix(_OPERAND) for word in value])
        return found

    def error(self, message: str) -> NoReturn:
        message = message.replace(_OPERAND, "")
        surplus = message.removeprefix("unrecognized arguments: ")
        if self.surplus and surplus != message and not surplus.startswith("-"):
            raise UsageError(f"unexpected argument {surplus!r}", self.surplus)
        if surplus != message and surplus.startswith("-"):
            # Show only the name of a misspelled option, because its value may be a password.
            message = f"unrecognized arguments: {re.split('[ =]', surplus)[0]}"
        raise UsageError(message, f"{self.advice}see '{self.prog} --help'")

    def add_options(self, options: Sequence[Option]) -> None:
        for option in options:
            self.options.append(option)
            text = f"{option.help} [{option.variable}"
            if option.default not in (None, "", ()):
                shown = f"{option.default:.10g}" if isinstance(option.default, float) else option.default
                text += f"; default: {shown}"
            text = (text + "]").replace("%", "%%")
            if option.read is None:
                self.add_argument(option.flag, action="store_true", default=None, help=text)
            else:
                metavar = "|".join(option.choices) or option.metavar
                self.add_argument(option.flag, default=None, metavar=metavar, help=text)

    def finish(self, found: argparse.Namespace, environ: Mapping[str, str] | None = None) -> argparse.Namespace:
        """Convert the parsed strings, and fill in missing options from the environment. Raises UsageError.

        ``found.typed`` is set to the options that were on the command line, and ``found.environ`` to the variables.
        """
        environ = os.environ if environ is None else environ
        found.environ = environ
        found.typed = [option for option in self.options if getattr(found, option.dest) is not None]
        targets = self._alternatives(CONNECT)
        is_client = any(option.variable == CONNECT.variable for option in targets)
        if is_client and not any(option in found.typed for option in targets):
            target = client_target(environ)
            if not any(option.text_in(environ) for option in targets):
                environ = {**environ, CONNECT.variable: target}
        for option in self.options:
            given = getattr(found, option.dest)
            if self._chosen(option, found.typed, environ) is not option:
                value = option.default
            elif given is not None:
                value = given if option.read is None else option.parse(given, option.flag)
            elif option.required and not option.text_in(environ):
                others = "".join(f", or pass {other.flag}" for other in self._alternatives(option) if other != option)
                raise UsageError(
                    f"{option.flag} is required",
                    f"pass {option.flag} {option.metavar} or set {option.variable}{others}; '{self.prog} --help' shows "
                    "an example",
                )
            else:
                value = option.value_in(environ)
            setattr(found, option.dest, value)
        if is_client:
            found.connect = in_namespace(found.connect, environ)
        return found

    def _alternatives(self, option: Option) -> list[Option]:
        return [other for other in self.options if option.choice and other.choice == option.choice]

    def _chosen(self, option: Option, typed: Sequence[Option], environ: Mapping[str, str]) -> Option:
        """Return the alternative to ``option`` that is in use, or else ``option`` itself."""
        alternatives = self._alternatives(option)
        given = [other for other in alternatives if other in typed]
        if len(given) > 1:
            raise UsageError(f"{given[0].flag} and {given[1].flag} cannot be used together", "pass only one of them")
        return next(iter(given or (other for other in alternatives if other.text_in(environ))), option)


def read_tls(args: argparse.Namespace) -> Tls | None:
    """Return the TLS settings, or None if no TLS option is set. Raises UsageError if only some are set."""
    return tls_of({option.flag: getattr(args, option.dest) for option in TLS})


def open_coordinator(args: argparse.Namespace, *, admin: bool = False, wait: bool = True) -> Coordinator:
    """Connect to the backend given by the ``CLIENT`` options, with the admin role if ``admin`` is true."""
    from tenure._connect import open_client

    return open_client(
        args.connect, discover=args.discover, node_id=args.node_id, secret=args.secret_file, tls=read_tls(args),
        timeout=args.timeout, role="admin" if admin else "client", wait=wait,
    )  # fmt: skip


async def open_coordinator_async(args: argparse.Namespace) -> AsyncCoordinator:
    """The asyncio version of ``open_coordinator``. It always uses the client role."""
    from tenure._connect import awaitable

    return await awaitable(open_coordinator)(args)

"""Command options, read from the command line or the environment (``TENURE_LEASE_TIME`` for ``--lease-time``).

An invalid value raises ``UsageError`` with a one-line message that names the option or the variable. This module
is outside the ``cli`` package because the framework integrations read their connection settings with it too.
"""

from __future__ import annotations

import argparse
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn

from tenure.core.errors import UsageError
from tenure.core.runtime.switches import switch_is_on

if TYPE_CHECKING:
    from tenure._connect_raft import Secrets, Tls
    from tenure._coordinator import AsyncCoordinator, Coordinator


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
    """

    flag: str
    help: str
    read: Callable[[str], Any] | None = None
    default: Any = None
    required: bool = False
    metavar: str = "VALUE"
    choices: tuple[str, ...] = ()
    named: str = ""

    @property
    def dest(self) -> str:
        return self.flag.removeprefix("--").replace("-", "_")

    @property
    def variable(self) -> str:
        return self.named or "TENURE_" + self.dest.upper()


class Parser(argparse.ArgumentParser):
    """An argument parser that raises UsageError instead of exiting.

    Attributes:
        surplus: the hint to show for unexpected positional arguments, instead of "unrecognized arguments".
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        kwargs.setdefault("allow_abbrev", False)
        super().__init__(*args, **kwargs)
        self.options: list[Option] = []
        self.surplus = ""

    def error(self, message: str) -> NoReturn:
        surplus = message.removeprefix("unrecognized arguments: ")
        if self.surplus and surplus != message and not surplus.startswith("-"):
            raise UsageError(f"unexpected argument {surplus!r}", self.surplus)
        if surplus != message and surplus.startswith("-"):
            # Show only the name of a misspelled option, because its value may be a password.
            message = f"unrecognized arguments: {re.split('[ =]', surplus)[0]}"
        raise UsageError(message, f"see '{self.prog} --help'")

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
        """Convert the parsed strings, and fill in missing options from the environment. Raises UsageError."""
        environ = os.environ if environ is None else environ
        for option in self.options:
            given = getattr(found, option.dest)
            if given is not None:
                value = given if option.read is None else _read(option, given, option.flag)
            elif text := environ.get(option.variable, "").strip():
                # Values are stripped because environment files may have Windows line endings. An empty variable counts
                # as unset, because that is how systemd units reset one.
                value = (
                    _read(option, text, option.variable)
                    if option.read
                    else switch_is_on(option.variable, environ=environ)
                )
            elif option.required:
                raise UsageError(
                    f"{option.flag} is required",
                    f"pass {option.flag} {option.metavar} or set {option.variable}; '{self.prog} --help' shows an "
                    "example",
                )
            else:
                value = option.default if option.read else False
            setattr(found, option.dest, value)
        return found


def _read(option: Option, text: str, source: str) -> Any:
    assert option.read is not None
    try:
        if option.choices and text not in option.choices:
            raise ValueError(f"it must be {' or '.join(option.choices)}")
        return option.read(text)
    except UsageError as error:
        raise UsageError(f"{source}: {error.detail}", error.hint) from None
    except ValueError as error:
        raise UsageError(f"{source} {text!r}: {error}", f"{option.flag}: {option.help}") from None


# Option parsers. Each converts a string, and raises UsageError or ValueError if it is invalid.


def seconds(least: float = 0.0, most: float = math.inf) -> Callable[[str], float]:
    """Return a parser for a number of seconds between ``least`` and ``most``."""

    def read(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            raise ValueError("it must be a number of seconds, such as 0.5 or 30") from None
        if not math.isfinite(value):
            raise ValueError("it must be a finite number of seconds")
        if not least <= value <= most:
            span = f"at least {least:g}" if math.isinf(most) else f"between {least:g} and {most:.10g}"
            raise ValueError(f"it must be {span} seconds")
        return value

    return read


def count(least: int, most: int) -> Callable[[str], int]:
    """Return a parser for an integer between ``least`` and ``most``."""

    def read(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError("it must be an integer") from None
        if not least <= value <= most:
            raise ValueError(f"it must be between {least} and {most}")
        return value

    return read


def address(text: str) -> Any:
    """Parse a single address."""
    from tenure.core.runtime.address import Address

    return Address.parse(text)


def addresses(text: str) -> tuple[str, ...]:
    """Parse comma-separated addresses, and remove duplicates."""
    found = dict.fromkeys(str(address(part)) for part in text.split(",") if part.strip())
    if not found:
        raise ValueError("it must contain at least one address")
    return tuple(found)


def target(text: str) -> str | tuple[str, ...]:
    """Parse a list of node addresses. A store URL or ``local`` is returned unchanged."""
    from tenure._connect import is_raft_target

    return addresses(text) if is_raft_target(text) else text


def name_list(text: str) -> tuple[str, ...]:
    """Parse comma-separated names. They are validated later, where they are used."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def read_secrets(path: str) -> Secrets:
    """Read a secrets file. The import is deferred, so that commands on a store do not load the Raft code."""
    from tenure import _connect_raft

    return _connect_raft.read_secrets(path)


# Options shared by several commands.

LOG_FORMAT = Option("--log-format", "format of the log output on stderr", str, "text", choices=("text", "json"))
JSON = Option("--json", "print one JSON object instead of text")
SECRET_FILE = Option(
    "--secret-file",
    "file with the Raft group's shared secret, or with one 'role: secret' line per role",
    read_secrets,
    metavar="FILE",
)
TLS: tuple[Option, ...] = (
    Option("--tls-cert", "PEM file with this process's certificate; TLS needs all three files", str, metavar="FILE"),
    Option("--tls-key", "PEM file with the certificate's unencrypted private key", str, metavar="FILE"),
    Option("--tls-ca", "PEM file with the CA that signed the peers' certificates", str, metavar="FILE"),
)
CONNECT = Option(
    "--connect",
    "URL of a store, or comma-separated addresses of Raft nodes",
    target,
    required=True,
    metavar="URL|HOST:PORT[,HOST:PORT]",
)
DISCOVER = Option(
    "--discover",
    "DNS name and port of all replicas of a managed Raft group, or several, separated by commas",
    addresses,
    metavar="NAME:PORT",
)
TIMEOUT = Option("--timeout", "seconds to wait for a response from the backend", seconds(0.05, 3600), 5.0, metavar="S")


def log_level(default: str) -> Option:
    """Return the ``--log-level`` option with the given default."""
    return Option(
        "--log-level",
        "minimum level of the messages to log",
        str,
        default,
        choices=("debug", "info", "warning", "error"),
    )


CLIENT: tuple[Option, ...] = (CONNECT, SECRET_FILE, *TLS, TIMEOUT, LOG_FORMAT, log_level("error"))


def read_tls(args: argparse.Namespace) -> Tls | None:
    """Return the TLS settings, or None if no TLS option is set. Raises UsageError if only some are set."""
    named = {option.flag: getattr(args, option.dest) for option in TLS}
    missing = [flag for flag, path in named.items() if path is None]
    if len(missing) == len(named):
        return None
    if missing:
        raise UsageError(f"missing {' and '.join(missing)}", "TLS needs all of --tls-cert, --tls-key and --tls-ca")
    from tenure._connect_raft import Tls

    return Tls(args.tls_cert, args.tls_key, args.tls_ca)


def open_coordinator(args: argparse.Namespace, *, admin: bool = False) -> Coordinator:
    """Connect to the backend given by the ``CLIENT`` options, with the admin role if ``admin`` is true."""
    from tenure._connect import connect

    role = "admin" if admin else "client"
    return connect(args.connect, timeout=args.timeout, role=role, secret=args.secret_file, tls=read_tls(args))


async def open_coordinator_async(args: argparse.Namespace) -> AsyncCoordinator:
    """The asyncio version of ``open_coordinator``. It always uses the client role."""
    from tenure._connect import connect_async

    return await connect_async(args.connect, timeout=args.timeout, secret=args.secret_file, tls=read_tls(args))

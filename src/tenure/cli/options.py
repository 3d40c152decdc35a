"""Options of commands, from the command line or the environment (``TENURE_LEASE_TIME`` for ``--lease-time``).

A bad value raises ``UsageError`` with one line that names the option or the variable.
"""

from __future__ import annotations

import argparse
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from tenure.core.errors import UsageError
from tenure.core.runtime.switches import switch_is_on

if TYPE_CHECKING:
    from tenure._connect_raft import Secrets, Tls
    from tenure.core.coordinator import AsyncCoordinator, Coordinator


@dataclass(frozen=True, slots=True)
class Option:
    """One option of a command.

    Attributes:
        flag: such as ``--lease-time``.
        help: one sentence, with the unit. The help text adds the variable's name and the default.
        read: converts the text; raises UsageError or ValueError. None makes the option a switch.
        default: the value if neither the command line nor the environment has one.
        required: one of the two must have a value.
        metavar: the value's name in the help text.
        choices: the accepted texts, if only some are.
        named: the variable's name, if the derived one means something else to a command that ``lock`` runs.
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
    """Raises UsageError instead of exiting.

    Attributes:
        surplus: the hint for surplus words, where a command can say more than "unrecognized arguments".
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
            raise UsageError(f"{surplus!r} is not expected here", self.surplus)
        if surplus != message and surplus.startswith("-"):
            # The value of a misspelt option may be a password.
            message = f"unrecognized arguments: {re.split('[ =]', surplus)[0]}"
        raise UsageError(message, f"'{self.prog} --help' shows what is accepted")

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
        """Convert the texts, and take what the command line does not say from the environment. Raises UsageError."""
        environ = os.environ if environ is None else environ
        for option in self.options:
            given = getattr(found, option.dest)
            if given is not None:
                value = given if option.read is None else _read(option, given, option.flag)
            elif text := environ.get(option.variable, "").strip():
                # Files of variables may have Windows line ends. An empty variable does not count: unit files reset one like that.
                value = (
                    _read(option, text, option.variable)
                    if option.read
                    else switch_is_on(option.variable, environ=environ)
                )
            elif option.required:
                raise UsageError(
                    f"{option.flag} is missing",
                    f"give {option.flag} {option.metavar} or set {option.variable}; '{self.prog} --help' shows an example",
                )
            else:
                value = option.default if option.read else False
            setattr(found, option.dest, value)
        return found


class Action(NamedTuple):
    """One action of a command that has several, such as ``members add``. A command with one action is a module with the same names."""

    summary: str
    description: str
    example: str
    declare: Callable[[Parser], None]
    execute: Callable[[argparse.Namespace], int]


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


# Readers: each converts one text, and raises UsageError or ValueError.


def seconds(least: float = 0.0, most: float = math.inf) -> Callable[[str], float]:
    """Return a reader of seconds, from ``least`` to ``most``."""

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
    """Return a reader of whole numbers, from ``least`` to ``most``."""

    def read(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError("it must be a whole number") from None
        if not least <= value <= most:
            raise ValueError(f"it must be between {least} and {most}")
        return value

    return read


def address(text: str) -> Any:
    """Read one address."""
    from tenure.core.runtime.address import Address

    return Address.parse(text)


def addresses(text: str) -> tuple[str, ...]:
    """Read addresses, separated by commas, each once."""
    found = dict.fromkeys(str(address(part)) for part in text.split(",") if part.strip())
    if not found:
        raise ValueError("it names no address")
    return tuple(found)


def target(text: str) -> str | tuple[str, ...]:
    """Read the addresses of nodes. The URL of a store, or ``local``, stays a text."""
    from tenure._connect import names_nodes

    return addresses(text) if names_nodes(text) else text


def name_list(text: str) -> tuple[str, ...]:
    """Read names, separated by commas. The node checks them."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def read_secrets(path: str) -> Secrets:
    """Read a secrets file. Only now is the raft code loaded."""
    from tenure import _connect_raft

    return _connect_raft.read_secrets(path)


# Options that several commands have.

LOG_FORMAT = Option("--log-format", "how logs look on stderr", str, "text", choices=("text", "json"))
JSON = Option("--json", "print one JSON object instead of text")
SECRET_FILE = Option(
    "--secret-file",
    "file with the secret of all nodes and clients, or with a line 'role: secret' for each role",
    read_secrets,
    metavar="FILE",
)
TLS: tuple[Option, ...] = (
    Option("--tls-cert", "PEM file with this side's certificate; TLS needs all three files", str, metavar="FILE"),
    Option("--tls-key", "PEM file with the certificate's private key, not encrypted", str, metavar="FILE"),
    Option("--tls-ca", "PEM file with the authority that signed the other side's certificate", str, metavar="FILE"),
)
CONNECT = Option(
    "--connect",
    "addresses of the nodes, separated by commas, or the URL of a store",
    target,
    required=True,
    metavar="URL|HOST:PORT[,HOST:PORT]",
)
TIMEOUT = Option("--timeout", "seconds to wait for an answer of the nodes", seconds(0.05, 3600), 5.0, metavar="S")


def log_level(default: str) -> Option:
    """Return the option ``--log-level`` with a command's own default."""
    return Option(
        "--log-level", "log this and everything worse", str, default, choices=("debug", "info", "warning", "error")
    )


CLIENT: tuple[Option, ...] = (CONNECT, SECRET_FILE, *TLS, TIMEOUT, LOG_FORMAT, log_level("error"))


def read_tls(args: argparse.Namespace) -> Tls | None:
    """Return the files of TLS, or None if no file is named. Raises UsageError if only some are."""
    named = {option.flag: getattr(args, option.dest) for option in TLS}
    missing = [flag for flag, path in named.items() if path is None]
    if len(missing) == len(named):
        return None
    if missing:
        raise UsageError(f"{' and '.join(missing)} missing", "TLS needs all of --tls-cert, --tls-key and --tls-ca")
    from tenure._connect_raft import Tls

    return Tls(args.tls_cert, args.tls_key, args.tls_ca)


def open_coordinator(args: argparse.Namespace, *, admin: bool = False) -> Coordinator:
    """Connect to the nodes that the options of ``CLIENT`` name. ``admin``: for operations that need this role."""
    from tenure._connect import connect

    role = "admin" if admin else "client"
    return connect(args.connect, timeout=args.timeout, role=role, secret=args.secret_file, tls=read_tls(args))


async def open_coordinator_async(args: argparse.Namespace) -> AsyncCoordinator:
    """Do the same without blocking the event loop, in the role of a client."""
    from tenure._connect import connect_async

    return await connect_async(args.connect, timeout=args.timeout, secret=args.secret_file, tls=read_tls(args))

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

from tenure.runtime.errors import UsageError
from tenure.runtime.switches import switch_is_on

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
        choice: options with the same ``choice`` are alternatives, of which only one gets a value: the one on the
            command line, or else the first whose variable is set. Any of them satisfies ``required``.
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
        """Convert the parsed strings, and fill in missing options from the environment. Raises UsageError.

        ``found.typed`` is set to the options that were on the command line.
        """
        environ = os.environ if environ is None else environ
        found.typed = [option for option in self.options if getattr(found, option.dest) is not None]
        for option in self.options:
            given = getattr(found, option.dest)
            if self._chosen(option, found.typed, environ) is not option:
                value = option.default
            elif given is not None:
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
                others = "".join(f", or pass {other.flag}" for other in self._alternatives(option) if other != option)
                raise UsageError(
                    f"{option.flag} is required",
                    f"pass {option.flag} {option.metavar} or set {option.variable}{others}; '{self.prog} --help' shows "
                    "an example",
                )
            else:
                value = option.default if option.read else False
            setattr(found, option.dest, value)
        return found

    def _alternatives(self, option: Option) -> list[Option]:
        return [other for other in self.options if option.choice and other.choice == option.choice]

    def _chosen(self, option: Option, typed: Sequence[Option], environ: Mapping[str, str]) -> Option:
        """Return the alternative to ``option`` that is in use, or else ``option`` itself."""
        alternatives = self._alternatives(option)
        given = [other for other in alternatives if other in typed]
        if len(given) > 1:
            raise UsageError(f"{given[0].flag} and {given[1].flag} cannot be used together", "pass only one of them")
        if not given and option.flag == CONNECT.flag:
            from tenure._connect import check_one_backend

            check_one_backend(environ)
        return next(iter(given or (other for other in alternatives if environ.get(other.variable, "").strip())), option)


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
    from tenure.runtime.address import Address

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
    "file with the Raft group's shared secret, or with 'role: secret' lines; a new secret goes above the old one",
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
    choice="target",
)
DISCOVER = Option(
    "--discover",
    "DNS name and port of all replicas of a managed Raft group, or several, separated by commas",
    addresses,
    metavar="NAME:PORT",
    choice="target",
)
NODE_ID = Option(
    "--node-id", "name of this lease holder; must differ between replicas (default: HOST:PID)", str, metavar="NAME"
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


CLIENT: tuple[Option, ...] = (CONNECT, DISCOVER, SECRET_FILE, *TLS, NODE_ID, TIMEOUT, LOG_FORMAT, log_level("error"))
NODE: tuple[Option, ...] = (
    Option("--listen", "address to listen on (default: this machine's in --peers)", address, metavar="HOST:PORT"),
    Option(
        "--peers",
        "comma-separated addresses of all nodes; use the same list on every node",
        addresses,
        (),
        metavar="LIST",
    ),
    DISCOVER,
    Option("--voters", "number of voters in a new group with --discover", int, 3, choices=("3", "5", "7")),
    Option("--replace-after", "seconds until a spare replaces a silent voter", seconds(1, 86_400), 30.0, metavar="S"),
    Option("--zone", "failure domain, over which new voters are spread (default: this host)", str, metavar="NAME"),
    Option("--cluster-id", "use only the group with this id, and never form a new one", str, metavar="ID"),
    Option(
        "--drain-timeout",
        "seconds to wait at exit while the group needs this node",
        seconds(0, 86_400),
        20.0,
        metavar="S",
    ),
    Option("--single", "run a single-node Raft group, which has no failover"),
    Option(
        "--advertise",
        "address that other nodes use to reach this one, if different from --listen",
        address,
        metavar="HOST:PORT",
    ),
    Option("--data-dir", "directory for the node's data (default: ./tenure-data/ADDRESS)", str, metavar="DIR"),
    Option("--ephemeral", "keep all data in memory; after a restart, the node copies it from the other nodes"),
    Option(
        "--durability",
        "'fsync' survives power failures; 'process' is faster but only survives process crashes",
        str,
        "fsync",
        choices=("fsync", "process"),
    ),
    SECRET_FILE,
    *TLS,
    Option("--insecure", "allow other machines to connect without a secret or TLS"),
    Option(
        "--election-timeout",
        "seconds without a Raft leader before this node starts an election; randomized up to twice this value",
        seconds(0.05, 60),
        0.3,
        metavar="S",
    ),
    Option(
        "--metrics",
        "serve /metrics for Prometheus, and /ready for probes, on this address",
        address,
        metavar="HOST:PORT",
    ),
    Option(
        "--metrics-names", "comma-separated lease names that may appear as metric labels", name_list, (), metavar="LIST"
    ),
)


def read_tls(args: argparse.Namespace) -> Tls | None:
    """Return the TLS settings, or None if no TLS option is set. Raises UsageError if only some are set."""
    named = {option.flag: getattr(args, option.dest) for option in TLS}
    missing = [flag for flag, path in named.items() if path is None]
    if len(missing) == len(named):
        return None
    if missing:
        hint = "TLS needs all three options, or the variables TENURE_TLS_CERT, TENURE_TLS_KEY and TENURE_TLS_CA"
        raise UsageError(f"missing {' and '.join(missing)}", hint)
    from tenure._connect_raft import Tls

    return Tls(args.tls_cert, args.tls_key, args.tls_ca)


def client_arguments(args: argparse.Namespace) -> dict[str, Any]:
    """Return the keyword arguments of ``connect`` that the ``CLIENT`` options give."""
    return {
        "discover": args.discover,
        "node_id": args.node_id,
        "timeout": args.timeout,
        "secret": args.secret_file,
        "tls": read_tls(args),
    }


def open_coordinator(args: argparse.Namespace, *, admin: bool = False) -> Coordinator:
    """Connect to the backend given by the ``CLIENT`` options, with the admin role if ``admin`` is true."""
    from tenure._connect import connect

    return connect(args.connect, role="admin" if admin else "client", **client_arguments(args))


async def open_coordinator_async(args: argparse.Namespace) -> AsyncCoordinator:
    """The asyncio version of ``open_coordinator``. It always uses the client role."""
    from tenure._connect import connect_async

    return await connect_async(args.connect, **client_arguments(args))

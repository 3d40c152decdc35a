"""The ``TENURE_*`` settings: their names, their values, and the backend that they select.

``join``, ``connect``, the framework integrations and the command line all read them here. Each function takes the
variables as a mapping, so that an integration can lay an application's settings over the environment.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from tenure.core.limits import DRAIN_TIMEOUT_S, ELECTION_TIMEOUT_MAX_S, ELECTION_TIMEOUT_MIN_S, ELECTION_TIMEOUT_S
from tenure.runtime import logs
from tenure.runtime.address import REDIS_SOCKET_HINT, Address
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import delaying_forks
from tenure.runtime.switches import switch_is_on
from tenure.runtime.unexpanded import literal_name, literal_path, variable_text

if TYPE_CHECKING:
    from tenure.cluster.net.secrets import Secrets
    from tenure.cluster.net.tls import Tls

logger = logs.Logger(__name__)

Variables: TypeAlias = Mapping[str, str]
PREFIX: Final = "TENURE_"
# An unknown name counts as a misspelling if ``difflib`` finds it at least this similar to a setting.
_SIMILARITY: Final = 0.7
_UNITS_S: Final = {"": 1, "ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}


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


# Option parsers. Each converts a string, and raises UsageError or ValueError if it is invalid.


def seconds(least: float = 0.0, most: float = math.inf) -> Callable[[str], float]:
    """Return a parser for a duration between ``least`` and ``most`` seconds. A number without a unit is in seconds."""

    def read(text: str) -> float:
        number = text.rstrip().rstrip("smhd")
        try:
            value = float(number) * _UNITS_S[text.removeprefix(number).rstrip()]
        except (ValueError, KeyError):
            raise ValueError(
                "it must be a number of seconds, or a duration such as 500ms, 30s, 15m, 12h or 3d"
            ) from None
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
    return Address.parse(text)


def addresses(text: str) -> tuple[str, ...]:
    """Parse comma-separated addresses, and remove duplicates."""
    found = dict.fromkeys(str(address(part)) for part in text.split(",") if part.strip())
    if not found:
        raise ValueError("it must contain at least one address")
    return tuple(found)


def target(text: str) -> str | tuple[str, ...]:
    """Parse a list of node addresses. A store URL or ``local`` is returned unchanged."""
    return addresses(text) if is_raft_target(text) else text


def name_list(text: str) -> tuple[str, ...]:
    """Parse comma-separated names. They are validated later, where they are used."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def read_secrets(path: str) -> Secrets:
    """Read a secrets file. The import is deferred, so that commands on a store do not load the Raft code."""
    with delaying_forks():
        from tenure.cluster.net import secrets

    return secrets.read_secrets(literal_path(path))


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
    Option(
        "--tls-cert",
        "PEM file with this process's optional certificate; needs --tls-key and --tls-ca",
        literal_path,
        metavar="FILE",
    ),
    Option("--tls-key", "PEM file with the certificate's unencrypted private key", literal_path, metavar="FILE"),
    Option("--tls-ca", "PEM file with the CA that signed the peers' certificates", literal_path, metavar="FILE"),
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
    "--node-id",
    "name of this lease holder; must differ between replicas (default: HOST:PID)",
    literal_name,
    metavar="NAME",
)
TIMEOUT = Option(
    "--timeout", "seconds to wait for a response from the backend", seconds(0.05, 3600), 5.0, metavar="DURATION"
)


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
    Option(
        "--replace-after", "seconds until a spare replaces a silent voter", seconds(1, 86_400), 30.0, metavar="DURATION"
    ),
    Option(
        "--zone", "failure domain, over which new voters are spread (default: this host)", literal_name, metavar="NAME"
    ),
    Option("--cluster-id", "use only the group with this id, and never form a new one", str, metavar="ID"),
    Option(
        "--drain-timeout",
        "seconds to wait at exit while the group needs this node",
        seconds(0, 86_400),
        DRAIN_TIMEOUT_S,
        metavar="DURATION",
    ),
    Option("--single", "run a single-node Raft group, which has no failover"),
    Option(
        "--advertise",
        "address that other nodes use to reach this one, if different from --listen",
        address,
        metavar="HOST:PORT",
    ),
    Option("--data-dir", "directory for the node's data (default: ./tenure-data/ADDRESS)", literal_path, metavar="DIR"),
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
    Option("--insecure", "allow other machines to connect without a secret or certificates"),
    Option(
        "--election-timeout",
        "seconds without a Raft leader before this node starts an election; randomized up to twice this value",
        seconds(ELECTION_TIMEOUT_MIN_S, ELECTION_TIMEOUT_MAX_S),
        ELECTION_TIMEOUT_S,
        metavar="DURATION",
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
# No command has these two as options.
NAMESPACE = Option("--namespace", "separates applications that share a store", str)
NODE_PROCESS = Option("--node-process", "run the node in a child process")
# The settings of docs/settings.md, by their names without the prefix.
SETTINGS: Final = {
    option.dest.upper(): option
    for option in (NAMESPACE, *CLIENT, *NODE, NODE_PROCESS)
    if not option.dest.startswith("log_")
}
# Instead of CONNECT, these settings say where the Raft group is.
GROUP_KEYS: Final = ("DISCOVER", "LISTEN", "PEERS")


def log_misspellings(environ: Variables) -> None:
    """Warn of variables that resemble a setting. Others may belong to a command, the application or Kubernetes."""
    with delaying_forks():
        import difflib

    guesses = []
    for name in sorted(each.removeprefix(PREFIX) for each in environ if each.startswith(PREFIX)):
        # A command's own variable may end with the name of a setting, as TENURE_WEB_LISTEN does.
        if any(f"_{name}".endswith(f"_{key}") for key in SETTINGS):
            continue
        if similar := difflib.get_close_matches(name.upper(), SETTINGS, cutoff=_SIMILARITY):
            # SECRET stands for SECRET_FILE, although it is more similar to INSECURE.
            meant = next((key for key in similar if key.startswith(name)), similar[0])
            guesses.append(f"{PREFIX}{name} is ignored; did you mean {PREFIX}{meant}?")
    if guesses:
        logger.warning_once("settings.unknown hint=%s", " ".join(guesses))


# Which backend the settings select.


def is_raft_target(target: object) -> bool:
    """Return whether a connection target refers to Raft nodes, rather than to a store or ``"local"``.

    Raises UsageError for a malformed URL. The message does not include the URL, because it may contain a password.
    """
    from tenure.stores import lookup

    if not isinstance(target, str):
        return True
    if lookup.is_url(target) or target.strip() == "local":
        return False
    # Without credentials or parameters, redis-py's form of a socket is also a valid address of a Raft node.
    if re.match(r"unix://([^/]*@|[^,]*\?\w+=)", target.strip()):
        raise UsageError("the connection target looks like the URL of a Redis socket", REDIS_SOCKET_HINT)
    if re.search("[@=]|://", re.sub("unix:(?!//[^/])[^,]*", "", target)):
        raise UsageError(
            "the connection target is not a valid host:port or URL",
            "pass a URL such as postgresql://user:password@host/database",
        )
    return True


class _Setting(NamedTuple):
    """An argument, or else its variable. ``source`` is what the user calls it."""

    value: object
    source: str
    is_variable: bool


def check_one_backend(given: Mapping[str, Any], environ: Variables, label: Callable[[str], str] = "{}=".format) -> None:
    """Raise UsageError if the settings select two backends. It omits their values, which may contain a password.

    Args:
        given: the arguments of ``connect`` or ``join``, each of which replaces its own variable.
        label: returns what the user calls an argument.
    """

    def setting(name: str, option: Option) -> _Setting:
        if given.get(name) is not None:
            return _Setting(given[name], label(name), is_variable=False)
        value = option.value_in(environ) if option.read is None else option.text_in(environ)
        return _Setting(value, option.variable, is_variable=True)

    target = setting("target", CONNECT)
    single, peers, discover, listen, advertise = (
        setting(name, SETTINGS[name.upper()]) for name in ("single", "peers", "discover", "listen", "advertise")
    )
    groups = [each for each in (single, peers, discover) if each.value]
    # ``NodeConfig`` checks the arguments against each other.
    if len(groups) > 1 and any(each.is_variable for each in groups):
        raise _two_backends(groups[0], groups[-1])

    # A node may share its environment with the clients that connect to it.
    own_nodes = {node for each in (listen, advertise, peers, discover) for node in _listed(each.value)}
    host, _, port = str(listen.value).rpartition(":")
    if host in ("0.0.0.0", "[::]") and not discover.value:
        own_nodes |= {f"{loopback}:{port}" for loopback in ("127.0.0.1", "[::1]", "localhost")}
    if target.value and own_nodes.isdisjoint(_listed(target.value)):
        for group in (discover, listen, peers):
            if group.value:
                raise _two_backends(target, group)
    if not target.is_variable:
        check_replaced_target(target.value, target.source, CONNECT.text_in(environ))


def check_replaced_target(target: object, source: str, replaced: str) -> None:
    """Keep a target in the code from winning silently over another one in ``TENURE_CONNECT``.

    A SQLite file in place of a shared store is refused, because each replica would lead. Tests and migrations have
    reasons for the other combinations, which are logged.
    """
    from tenure.stores import lookup

    # "local" and Django's "database" are not addresses, and the code may have resolved the latter.
    if ":" not in replaced or not _listed(target).isdisjoint(_listed(replaced)):
        return
    if lookup.is_sqlite(target) and lookup.is_url(replaced) and not lookup.is_sqlite(replaced):
        raise UsageError(
            f"{source} is a SQLite file, which coordinates only this machine, but {CONNECT.variable} selects another "
            "backend",
            f"remove {source} from the code, and set {CONNECT.variable}=sqlite:///tenure.db on your laptop",
        )
    hint = f"{CONNECT.variable} is ignored, because {source} selects another backend; remove one of them"
    logger.warning_once("settings.ignored hint=%s", hint)


def _listed(value: object) -> set[str]:
    """Return the addresses in a list or a comma-separated string, or else a URL without its query."""
    if isinstance(value, (list, tuple)):
        return set(map(str, value))
    return set(name_list(str(value).partition("?")[0]))


def _two_backends(first: _Setting, group: _Setting) -> UsageError:
    return UsageError(
        f"{first.source} and {group.source} are both set, and each selects a backend",
        f"remove {first.source} to use the Raft group of {group.source}, or else remove {group.source}",
    )


def client_target(environ: Variables) -> str:
    """Return the store or the nodes that a client uses, or "" if the variables name none or ask for discovery.

    Raises UsageError if they select two backends.
    """
    check_one_backend({}, environ)
    if target := CONNECT.text_in(environ):
        return target
    if DISCOVER.text_in(environ):
        return ""
    nodes = list(SETTINGS["PEERS"].value_in(environ))
    if listen := SETTINGS["LISTEN"].value_in(environ):
        nodes.append(str(SETTINGS["ADVERTISE"].value_in(environ) or listen))
    return ",".join(dict.fromkeys(nodes))


def refuse_namespace(environ: Variables) -> None:
    """Raise UsageError if a namespace is set, because on a Raft group it would separate nothing."""
    if NAMESPACE.text_in(environ):
        raise UsageError(
            f"{NAMESPACE.variable} only applies to stores", "remove it, and give each environment its own Raft group"
        )


def in_namespace(target: Any, environ: Variables) -> Any:
    """Return ``target`` with the namespace of the variables in its URL. Raises UsageError if that is not possible."""
    from tenure.stores import lookup

    if is_raft_target(target):
        refuse_namespace(environ)
    namespace = NAMESPACE.text_in(environ)
    if not namespace or not lookup.is_url(target):
        return target
    return f"{target.strip()}{'&' if '?' in target else '?'}namespace={lookup.find(target, namespace).namespace}"


# The arguments of ``connect`` and ``join``. Those that are None or missing come from the variables.


def tls_of(files: Mapping[str, Any]) -> Tls | None:
    """Combine the three ``TLS`` values, given by name. Raises UsageError if only some of them are set."""
    missing = [name for name, path in files.items() if path is None]
    if len(missing) == len(files):
        return None
    if missing:
        hint = (
            "a certificate needs all three options, or the variables TENURE_TLS_CERT, TENURE_TLS_KEY and TENURE_TLS_CA"
        )
        raise UsageError(f"missing {' and '.join(missing)}", hint)
    with delaying_forks():
        from tenure.cluster.net.tls import Tls

    return Tls(*files.values())


def argument(name: str, given: Mapping[str, Any], environ: Variables) -> Any:
    """Return an argument as it was given, or else from its variable, or else its default."""
    if given.get(name) is not None:
        return given[name]
    match name:
        case "secret":
            return SECRET_FILE.value_in(environ)
        case "tls":
            return tls_of({option.variable: option.value_in(environ) for option in TLS})
    value = SETTINGS[name.upper()].value_in(environ)
    return str(value) if isinstance(value, Address) else value


def connect_arguments(given: Mapping[str, Any], environ: Variables) -> dict[str, Any]:
    """Return all arguments of ``connect`` that have a variable. Raises UsageError unless they select one backend."""
    log_misspellings(environ)
    target, discover = given.get("target"), given.get("discover")
    credentials = environ
    if target is not None and discover is not None:
        raise UsageError("a target and discover= cannot be used together", "pass only one of them")
    check_one_backend(given, environ, lambda name: "the target of connect()" if name == "target" else f"{name}=")
    if target is None and discover is None:
        target = client_target(environ) or None
        discover = None if target else DISCOVER.value_in(environ)
        if target is None and discover is None:
            raise UsageError(
                f"{CONNECT.variable} is not set",
                "set it to your store's URL or to the addresses of Raft nodes, or use sqlite:///tenure.db to try "
                "tenure out",
            )
    elif not is_raft_target(target):
        # They belong to the nodes in TENURE_CONNECT, which the argument replaces.
        credentials = {}
    namespace = given.get("namespace")
    return {
        "target": in_namespace(target, environ) if namespace is None else target,
        "discover": discover,
        "namespace": namespace,
        **{name: argument(name, given, environ) for name in ("node_id", "timeout")},
        **{name: argument(name, given, credentials) for name in ("secret", "tls")},
    }

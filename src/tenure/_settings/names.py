"""The settings that the library and several commands share."""

from __future__ import annotations

from typing import Final

from tenure._settings.option import PREFIX, Option, Variables
from tenure._settings.parsers import address, addresses, name_list, read_secrets, seconds, target
from tenure.core.limits import DRAIN_TIMEOUT_S, ELECTION_TIMEOUT_MAX_S, ELECTION_TIMEOUT_MIN_S, ELECTION_TIMEOUT_S
from tenure.runtime import logs
from tenure.runtime.forks import delaying_forks
from tenure.runtime.unexpanded import literal_name, literal_path

logger = logs.Logger(__name__)

# An unknown name counts as a misspelling if ``difflib`` finds it at least this similar to a setting.
_SIMILARITY: Final = 0.7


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

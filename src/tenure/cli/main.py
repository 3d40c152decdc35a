"""Dispatches a command line to its command, and turns errors into one line on stderr and an exit status.

A command is a module that defines either ``DESCRIPTION``, ``EXAMPLE``, ``declare`` and ``execute``, or ``ACTIONS`` if
it has subcommands. Commands are imported on demand, to keep ``--help`` fast.
"""

from __future__ import annotations

import importlib
import io
import logging
import os
import sys
import textwrap
from collections.abc import Sequence
from typing import Any

from tenure._options import Parser
from tenure._settings.names import log_misspellings
from tenure._settings.option import Variables
from tenure.cli.action import Action
from tenure.cli.output import background_stderr, configure_logging
from tenure.errors import with_hint
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, Indeterminate, Unavailable, UsageError
from tenure.runtime.masking import error_text, mask_urls

EXIT_FAILURE = 1
EXIT_USAGE = 2
EXIT_UNAVAILABLE = 69
EXIT_NOT_GRANTED = 75
EXIT_INTERRUPTED = 130

FLUSH_S = 1.0
HELP_COLUMNS = 100

COMMANDS: dict[str, str] = {
    "demo": "watch the other workers take over from a killed leader",
    "node": "run one node of a Raft group",
    "init": "set up a store, such as PostgreSQL or Redis",
    "run": "keep a program running on one replica at a time",
    "lock": "run a command while holding a lease",
    "once": "run a command only once across all machines, such as a migration",
    "status": "show the members, leader and quorum of a Raft group",
    "elections": "list elections with their leaders, standbys and last errors",
    "step-down": "ask a leader to hand over to a standby",
    "leases": "list leases and their holders",
    "jobs": "show jobs and their problems; pause, retry, cancel or resolve runs",
    "incident": "say what happened after a failover, restore or upgrade of the store",
    "health": "list the problems of the backend, of elections and of jobs",
    "doctor": "list the problems, and check the configuration of the backend",
    "web": "serve the dashboard for jobs and leases, and its metrics",
    "revoke": "revoke a lease that another process holds",
    "members": "list, add or remove members of a Raft group, or resize it",
    "transfer": "transfer Raft leadership to another member",
    "snapshot": "save, inspect or restore a backup of a Raft group",
    "recover": "rebuild a Raft group from its survivors after losing the majority",
}
# These commands need a Raft group.
RAFT_COMMANDS = ("node", "status", "members", "transfer", "snapshot", "recover")
# These commands run a user-supplied command, which follows "--".
TAKES_COMMAND = ("run", "lock", "once")
# These commands may be the first to use a store.
_MAY_CREATE_STORE = ("demo", "init", "web", *TAKES_COMMAND)
_PACKAGES = {"group": RAFT_COMMANDS, "guarded": TAKES_COMMAND, "job_admin": ("jobs", "incident")}

_TOP_HELP = """\
usage: {prog} COMMAND [OPTIONS]

Leader election, leases and durable jobs, on an embedded Raft group or on your database.

commands:
{commands}

options:
  -h, --help   show this help, or the help of a command
  --version    show the version

Options can also be set in the environment, such as TENURE_LEASE_TIME for --lease-time.

example:
  {prog} demo
"""


class Signalled(Exception):
    """Raised when a signal interrupts a command. The exit status is 128 plus the signal number."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


def run(argv: Sequence[str], *, prog: str, environ: Variables = os.environ) -> int:
    """Run one command line, whose missing options come from ``environ``. Returns the exit status."""
    _prepare_streams()
    try:
        return _run(list(argv), prog, environ)
    finally:
        logs.flush(FLUSH_S)
        background_stderr.finish(FLUSH_S)


def _prepare_streams() -> None:
    """Open /dev/null for each standard stream that is closed.

    Otherwise the next socket would reuse the stream's file descriptor and receive our output.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            # open() returns the lowest unused descriptor, which is the one that is closed.
            found = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(found, True)
            setattr(sys, name, os.fdopen(found, "w" if number else "r"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Print "?" for characters that the terminal cannot encode, instead of raising an error.
        sys.stdout.reconfigure(errors="replace")


def _run(argv: list[str], prog: str, environ: Variables) -> int:
    try:
        return _dispatch(argv, prog, environ)
    except UsageError as error:
        # Mask passwords, because the message may quote a URL that was passed in the wrong place.
        return report_error(UsageError(mask_urls(error.detail), error.hint), EXIT_USAGE)
    except (Unavailable, Indeterminate) as error:
        return report_error(error, EXIT_UNAVAILABLE)
    except CoordinationError as error:
        return report_error(error, EXIT_FAILURE)
    except BrokenPipeError:
        # The pipe on stdout is closed. Redirect it, or Python reports the error again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_FAILURE
    except OSError as error:
        return report_error(error, EXIT_FAILURE)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except Signalled as signalled:
        return 128 + signalled.number


def report_error(error: BaseException, status: int) -> int:
    """Write the error to stderr in one line, and return ``status``. Never raises and never blocks."""
    if isinstance(error, CoordinationError):
        text = with_hint(error_text(error.detail, None), error.hint)
    elif isinstance(error, OSError) and error.strerror:
        text = error_text(error.strerror if error.filename is None else f"{error.filename}: {error.strerror}", None)
    else:
        text = error_text(str(error), None) or type(error).__name__
    background_stderr.write("tenure: " + " ".join(text.split()) + "\n")
    return status


def report_problem(text: str, hint: str, status: int = 0) -> int:
    """Like ``report_error``, but for a message and a hint instead of an exception."""
    return report_error(CoordinationError(text, hint), status)


def _columns(rows: dict[str, str]) -> str:
    width = max(map(len, rows))
    return "\n".join(f"  {name:<{width}}   {text}" for name, text in rows.items())


def _dispatch(argv: list[str], prog: str, environ: Variables) -> int:
    if getattr(sys, "frozen", False):
        # In a frozen program, ``sys.executable`` is the program itself, so starting a child would loop forever.
        raise UsageError(
            "tenure's commands need a Python interpreter, and cannot run inside a frozen executable",
            "install tenure in a regular Python environment",
        )
    if not argv or argv[0] in ("-h", "--help", "help"):
        sys.stdout.write(_TOP_HELP.format(prog=prog, commands=_columns(COMMANDS)))
        return 0 if argv else EXIT_USAGE
    if argv[0] == "--version":
        from tenure._version import __version__

        sys.stdout.write(f"tenure {__version__}\n")
        return 0
    command = argv.pop(0)
    if command.startswith("-"):
        # The option's value may contain a password.
        flag = command.partition("=")[0]
        meant = next((word for word in argv if word in COMMANDS), "COMMAND")
        raise UsageError(f"the option {flag} must follow the command", f"begin with '{prog} {meant}'")
    if command not in COMMANDS:
        import difflib

        near = difflib.get_close_matches(command, COMMANDS, 1)
        guess = f"did you mean {near[0]!r}? " if near else ""
        raise UsageError(f"unknown command {command!r}", f"{guess}'{prog} --help' lists the commands")
    name, action = _find_action(command, argv, prog)
    if action is None:
        return 0
    # Everything after the first "--" belongs to the user's command. For ``jobs``, it is names, ids and arguments.
    rest: list[str] | None = None
    if "--" in argv:
        at = argv.index("--")
        rest = argv[at + 1 :]
        argv = argv[:at]
    parser = make_parser(name, action, prog)
    found = parser.parse_with_operands(argv, rest or ()) if command == "jobs" else parser.parse_intermixed_args(argv)
    args = parser.finish(found, environ)
    args.rest = rest
    if command in RAFT_COMMANDS and isinstance(getattr(args, "connect", None), str):
        raise UsageError(
            f"{name} needs the addresses of Raft nodes", f"for a store, try '{prog} doctor' or '{prog} leases'"
        )
    if rest is not None and command not in ("jobs", *TAKES_COMMAND):
        raise UsageError(f"{name} does not take a command after --", f"see '{prog} {name} --help'")
    # Log in the background for these commands, so that a blocked stderr cannot stall lease renewal or a node.
    configure_logging(
        args.log_level, args.log_format, background_stderr if command in (*TAKES_COMMAND, "node") else sys.stderr
    )
    # The default level hides warnings, but a misspelled variable may send the command to the wrong backend.
    logging.getLogger(log_misspellings.__module__).setLevel(logging.WARNING)
    log_misspellings(environ)
    if command not in _MAY_CREATE_STORE:
        _refuse_missing_file(getattr(args, "connect", None))
    status = action.execute(args)
    sys.stdout.flush()
    return status


def _refuse_missing_file(target: object) -> None:
    """Raise UsageError for a mistyped SQLite file, which would otherwise be created and look healthy."""
    if isinstance(target, str) and target.lower().startswith("sqlite"):
        from tenure.stores import lookup
        from tenure.stores.providers.sqlite import SqliteStore

        if isinstance(store := lookup.find(target).store(), SqliteStore):
            store.check_exists()


def actions_of(command: str) -> dict[str, Action]:
    """Import a command and return its actions by name. A command without subcommands has one action, named ""."""
    package = next((f"{name}." for name, commands in _PACKAGES.items() if command in commands), "")
    module: Any = importlib.import_module(f"tenure.cli.{package}{command.replace('-', '_')}")
    actions: dict[str, Action] = getattr(module, "ACTIONS", {})
    return actions or {"": Action("", module.DESCRIPTION, module.EXAMPLE, module.declare, module.execute)}


def _find_action(command: str, argv: list[str], prog: str) -> tuple[str, Action | None]:
    """Remove the subcommand from ``argv``, and return the full command name and its action.

    If the user asked for help, print it and return None as the action.
    """
    actions = actions_of(command)
    if "" in actions:
        return command, actions[""]
    if argv and argv[0] in ("-h", "--help", "help"):
        listed = _columns({name: action.summary for name, action in actions.items()})
        sys.stdout.write(f"usage: {prog} {command} ACTION [OPTIONS]\n\nactions:\n{listed}\n\n")
        sys.stdout.write(f"example:\n  {prog} {command} {next(iter(actions))} --help\n")
        return command, None
    if not argv or argv[0] not in actions:
        problem = f"unknown {command} action {argv[0]!r}" if argv else f"{command} needs an action"
        raise UsageError(problem, f"choose one of {', '.join(actions)}; '{prog} {command} --help' explains them")
    name = argv.pop(0)
    return f"{command} {name}", actions[name]


def make_parser(name: str, action: Action, prog: str) -> Parser:
    parser = Parser(
        prog=f"{prog} {name}",
        description=_wrap(action.description.strip()),
        epilog=action.example.replace("{prog}", prog).strip(),
    )
    action.declare(parser)
    return parser


def _wrap(text: str) -> str:
    """Wrap long lines, because the help formatter prints descriptions verbatim."""
    return "\n".join(textwrap.fill(line, HELP_COLUMNS, break_on_hyphens=False) for line in text.splitlines())

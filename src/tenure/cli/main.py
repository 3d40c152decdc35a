"""Runs one command line: finds the command, and turns errors into one line on stderr and an exit status.

A command is a module of this package with ``DESCRIPTION``, ``EXAMPLE``, ``declare`` and ``execute``, or with ``ACTIONS``. It is imported
only when it is called, to keep ``--help`` quick.
"""

from __future__ import annotations

import importlib
import io
import os
import sys
from collections.abc import Sequence
from typing import Any

from tenure.cli.options import Action, Parser
from tenure.cli.output import background_stderr, configure_logging
from tenure.core.errors import CoordinationError, Indeterminate, Unavailable, UsageError, with_hint
from tenure.core.runtime import logs

EXIT_FAILURE = 1
EXIT_USAGE = 2
EXIT_UNAVAILABLE = 69
EXIT_NOT_GRANTED = 75
EXIT_INTERRUPTED = 130

FLUSH_S = 1.0

COMMANDS: dict[str, str] = {
    "demo": "watch a job bill customers while its workers are killed",
    "node": "run one node of a Raft group",
    "init": "prepare a store, such as PostgreSQL or Redis",
    "lock": "run a command while holding a name",
    "once": "run a command once in the life of the Raft group",
    "status": "show the members, the Raft leader, and whether it has a majority",
    "leases": "show who holds what",
    "jobs": "show jobs and their problems; pause, retry, cancel or resolve runs",
    "doctor": "find what will go wrong, and how to prevent it",
    "bench": "measure how fast the Raft group grants names",
    "web": "serve the dashboard for jobs and leases, and its metrics",
    "revoke": "end a lease that someone else holds",
    "members": "list, add or remove members of the Raft group",
    "transfer": "let another member lead the Raft group",
    "snapshot": "save, inspect or restore a backup",
    "recover": "continue with a surviving node after the majority is lost for good",
}
# These need a Raft group, and lie in the package ``group``.
OF_RAFT_GROUP = ("node", "status", "members", "transfer", "snapshot", "recover")
# These run a command of the user's, which follows "--".
TAKES_COMMAND = ("lock", "once")

_TOP_HELP = """\
usage: {prog} COMMAND [OPTIONS]

Leader election, leases and jobs that finish: on a Raft group of your own, or on your database.

commands:
{commands}

options:
  -h, --help   show this help, or with a command the command's help
  --version    show the version

Every option can also come from the environment: TENURE_LEASE_TIME for --lease-time.

example:
  {prog} demo
"""


class Signalled(Exception):
    """A signal ended the command. The exit status is that of a program that does not handle it."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


def run(argv: Sequence[str], *, prog: str) -> int:
    """Run one command line. Returns the exit status."""
    _prepare_streams()
    try:
        return _run(list(argv), prog)
    finally:
        logs.flush(FLUSH_S)
        background_stderr.finish(FLUSH_S)


def _prepare_streams() -> None:
    """Open /dev/null for each standard stream that is closed. Otherwise the next socket would get its number, and receive our output."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            # The system gives the lowest free number, which is this one.
            found = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(found, True)
            setattr(sys, name, os.fdopen(found, "w" if number else "r"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        # A terminal that lacks a letter shows a question mark instead of a traceback.
        sys.stdout.reconfigure(errors="replace")


def _run(argv: list[str], prog: str) -> int:
    try:
        return _dispatch(argv, prog)
    except UsageError as error:
        from tenure.stores.lookup import mask_urls

        # The message may quote a URL that was passed in the wrong place.
        return report_error(UsageError(mask_urls(error.detail), error.hint), EXIT_USAGE)
    except (Unavailable, Indeterminate) as error:
        return report_error(error, EXIT_UNAVAILABLE)
    except CoordinationError as error:
        return report_error(error, EXIT_FAILURE)
    except BrokenPipeError:
        # The reader of stdout has gone. Python would report that again when it flushes at exit.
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
        text = with_hint(error.detail, error.hint)
    elif isinstance(error, OSError) and error.strerror:
        text = error.strerror if error.filename is None else f"{error.filename}: {error.strerror}"
    else:
        text = str(error) or type(error).__name__
    background_stderr.write("tenure: " + " ".join(text.split()) + "\n")
    return status


def complain(text: str, hint: str, status: int = 0) -> int:
    """``report_error`` for a problem that is no exception."""
    return report_error(CoordinationError(text, hint), status)


def _columns(rows: dict[str, str]) -> str:
    width = max(map(len, rows))
    return "\n".join(f"  {name:<{width}}   {text}" for name, text in rows.items())


def _dispatch(argv: list[str], prog: str) -> int:
    if getattr(sys, "frozen", False):
        # ``sys.executable`` is the program itself, which would start itself again and again.
        raise UsageError(
            "commands need a Python interpreter, which a program frozen into one file lacks", "install tenure beside it"
        )
    if not argv or argv[0] in ("-h", "--help", "help"):
        sys.stdout.write(_TOP_HELP.format(prog=prog, commands=_columns(COMMANDS)))
        return 0 if argv else EXIT_USAGE
    if argv[0] == "--version":
        from importlib.metadata import version

        sys.stdout.write(f"tenure {version('tenure')}\n")
        return 0
    command = argv.pop(0)
    if command not in COMMANDS:
        import difflib

        near = difflib.get_close_matches(command, COMMANDS, 1)
        guess = f"did you mean {near[0]!r}? " if near else ""
        raise UsageError(f"there is no command {command!r}", f"{guess}'{prog} --help' lists the commands")
    name, action = _find_action(command, argv, prog)
    if action is None:
        return 0
    # The words after the first "--" belong to the user's command.
    rest: list[str] | None = None
    if "--" in argv:
        at = argv.index("--")
        argv, rest = argv[:at], argv[at + 1 :]
    parser = make_parser(name, action, prog)
    args = parser.finish(parser.parse_args(argv))
    args.rest = rest
    if command in OF_RAFT_GROUP and isinstance(getattr(args, "connect", None), str):
        raise UsageError(
            f"{name} needs the addresses of Raft nodes", f"for a store, try '{prog} doctor' or '{prog} leases'"
        )
    if rest is not None and command not in TAKES_COMMAND:
        raise UsageError(f"{name} takes no command after --", f"'{prog} {name} --help' shows what is accepted")
    # ``lock`` must end its command in time, and a node must serve, even while nobody reads their stderr.
    configure_logging(
        args.log_level, args.log_format, background_stderr if command in (*TAKES_COMMAND, "node") else sys.stderr
    )
    status = action.execute(args)
    sys.stdout.flush()
    return status


def actions_of(command: str) -> dict[str, Action]:
    """Import a command and return its actions by name. A command without several actions has one, without a name."""
    module: Any = importlib.import_module(
        f"tenure.cli.group.{command}" if command in OF_RAFT_GROUP else f"tenure.cli.{command}"
    )
    actions: dict[str, Action] = getattr(module, "ACTIONS", {})
    return actions or {"": Action("", module.DESCRIPTION, module.EXAMPLE, module.declare, module.execute)}


def _find_action(command: str, argv: list[str], prog: str) -> tuple[str, Action | None]:
    """Take the action off ``argv``. Returns the full name and the action, or None if this has shown the command's help instead."""
    actions = actions_of(command)
    if "" in actions:
        return command, actions[""]
    if argv and argv[0] in ("-h", "--help", "help"):
        listed = _columns({name: action.summary for name, action in actions.items()})
        sys.stdout.write(f"usage: {prog} {command} ACTION [OPTIONS]\n\nactions:\n{listed}\n\n")
        sys.stdout.write(f"example:\n  {prog} {command} {next(iter(actions))} --help\n")
        return command, None
    if not argv or argv[0] not in actions:
        problem = f"there is no {command} {argv[0]!r}" if argv else f"{command} needs an action"
        raise UsageError(problem, f"choose one of {', '.join(actions)}; '{prog} {command} --help' explains them")
    name = argv.pop(0)
    return f"{command} {name}", actions[name]


def make_parser(name: str, action: Action, prog: str) -> Parser:
    parser = Parser(
        prog=f"{prog} {name}",
        description=action.description.strip(),
        epilog=action.example.replace("{prog}", prog).strip(),
    )
    action.declare(parser)
    return parser

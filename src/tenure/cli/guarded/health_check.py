"""The health check of ``tenure run``, whose options and rules are those of Docker's ``HEALTHCHECK``.

A script inside the command cannot do this, because it does not know when the command has been asked to stop. Many
servers close their port first, so it would kill them while they finish their last requests.

Each check runs under a guard process of its own. The guard kills the check and all of its children when the time is up,
and also when this process is killed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from tenure._settings.option import Option
from tenure._settings.parsers import count, seconds
from tenure.cli.guarded.guarded_command import CommandOptions, GuardedCommand
from tenure.cli.output import printable
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import UsageError
from tenure.runtime.masking import error_text

SHORTEST_S: Final = 0.01
LONGEST_S: Final = 86_400.0
RETRIES_MAX: Final = 1000
# How much of the last line of a check's output is kept, and how much is shown after its passwords have been masked.
LINE_MAX_BYTES: Final = 4096
SHOWN_MAX_CHARACTERS: Final = 200
_READ_BYTES: Final = 1 << 16


def _read_shell_command(text: str) -> str:
    if not text.strip():
        raise ValueError("it must not be empty")
    return text


HEALTH_CMD: Final = Option(
    "--health-cmd",
    "a shell command that exits with 0 while COMMAND is healthy",
    _read_shell_command,
    metavar="CHECK",
    is_for_shell=True,
)
_TUNING: Final = (
    Option("--health-interval", "seconds before each check", seconds(SHORTEST_S, LONGEST_S), 10.0, metavar="DURATION"),
    Option(
        "--health-timeout",
        "seconds after which a check is killed, and has failed",
        seconds(SHORTEST_S, LONGEST_S),
        10.0,
        metavar="DURATION",
    ),
    Option(
        "--health-retries", "number of failed checks in a row that stop COMMAND", count(1, RETRIES_MAX), 3, metavar="N"
    ),
    Option(
        "--health-start-period",
        "seconds after COMMAND starts in which failed checks do not count, unless one has passed",
        seconds(0, LONGEST_S),
        60.0,
        metavar="DURATION",
    ),
)
HEALTH_OPTIONS: Final = (HEALTH_CMD, *_TUNING)


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """The values of ``HEALTH_OPTIONS``."""

    command: str
    interval_s: float
    timeout_s: float
    retries: int
    start_period_s: float


def read_health_check(args: argparse.Namespace) -> HealthCheck | None:
    """Return the health check that the options describe, if any. Raises UsageError."""
    if args.health_cmd is not None:
        return HealthCheck(
            args.health_cmd, args.health_interval, args.health_timeout, args.health_retries, args.health_start_period
        )
    for option in _TUNING:
        if option in args.typed or option.text_in(args.environ):
            given = option.flag if option in args.typed else option.variable
            raise UsageError(
                f"{given} has no effect without {HEALTH_CMD.flag}",
                f"pass a check, such as {HEALTH_CMD.flag} 'curl -fsS http://127.0.0.1:8080/health', or omit {given}",
            )
    return None


async def watch_health(
    check: HealthCheck, environ: Mapping[str, str], on_pass: Callable[[float], None], say: Callable[[str], None]
) -> str:
    """Check a command that has just started, until it is unhealthy. Return how a sentence about it ends.

    Args:
        on_pass: called after each check that passes, with the seconds since the command started.
    """
    began = boot_clock()
    counts_from = began + check.start_period_s
    has_passed = False
    has_explained_start = False
    failures = 0
    while True:
        await asyncio.sleep(check.interval_s)
        counts = has_passed or boot_clock() >= counts_from
        failure = await run_check(check, environ)
        if not failure:
            if failures or not has_passed:
                say("the health check has passed")
            on_pass(boot_clock() - began)
            has_passed = True
            failures = 0
        elif counts:
            failures += 1
            say(f"health check {failures} of {check.retries} has failed: it {failure}")
            if failures == check.retries:
                if not has_passed:
                    say("no check has passed; if the command needs longer to start, raise --health-start-period")
                return f"{'became unhealthy' if has_passed else 'never became healthy'}: its check {failure}"
        elif not has_explained_start:
            has_explained_start = True
            say(f"the health check does not pass yet, which is allowed during --health-start-period: it {failure}")


async def run_check(check: HealthCheck, environ: Mapping[str, str]) -> str:
    """Run one check. Return how it has failed, or an empty string. Its processes are killed if this is cancelled."""
    argv = ["/bin/sh", "-c", check.command]
    shell = GuardedCommand(CommandOptions(argv, 0.0, keep_daemons=False, command_only=False, hangup_stops=False))
    try:
        with contextlib.closing(_Output()) as output:
            try:
                shell.start(environ, deadline=math.inf, term_lead=0.0, kill_lead=0.0, output=output.write_end)
                failure = await _outcome(shell, check.timeout_s)
            finally:
                await shell.discard()
    except OSError as error:
        # This counts, because the usual cause is a command that has used up the limit on processes and threads.
        return f"could not be started: {error.strerror}"
    if failure and (line := output.last_line()):
        return f"{failure}: {line}"
    return failure


async def _outcome(shell: GuardedCommand, timeout_s: float) -> str:
    match await shell.reports.get():
        case []:
            return "could not be started"
        case ["failed", number]:
            return f"could not start /bin/sh: {os.strerror(int(number))}"
    # The time that the guard itself has needed to start does not count.
    shell.move_deadline(boot_clock() + timeout_s)
    match await shell.reports.get():
        case ["finished", "0"]:
            return ""
        case ["finished", status]:
            return f"exited with status {status}"
        case ["ending", "lease"]:
            return f"took longer than {timeout_s:g} s"
        case _:
            return "was killed"


class _Output:
    """A pipe that is read as data arrives. Only the start of the last line is kept, however much a check prints."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._read_end, self.write_end = os.pipe()
        self._line = b""
        os.set_blocking(self._read_end, False)
        self._loop.add_reader(self._read_end, self._read)

    def _read(self) -> None:
        try:
            text = self._line + os.read(self._read_end, _READ_BYTES)
        except BlockingIOError:
            return
        line = text.rstrip(b"\r\n").rpartition(b"\n")[2]
        # Keep the start, because a password can only be recognized by what comes before it.
        self._line = line[:LINE_MAX_BYTES] + (b"\n" if text.endswith(b"\n") else b"")

    def last_line(self) -> str:
        return printable(error_text(self._line.decode(errors="replace").strip(), SHOWN_MAX_CHARACTERS))

    def close(self) -> None:
        self._read()
        self._loop.remove_reader(self._read_end)
        os.close(self._read_end)
        os.close(self.write_end)

"""``tenure run``: keep a program running on one replica at a time.

Each rule has a reason:

- The program is only ever stopped by ending its processes. A daemon's own stop method may leave threads behind, because
  it expects the process to exit, and two replicas then do all the work twice.
- This process only ends when it is told to, because it may also be one of the group's voters. If it exited with a
  command that keeps crashing, a bad release would shrink the group to one voter.
- Signals go only to the command, as under Docker. A daemon knows how to stop or reload its children, and most of them
  would die of a signal that was meant for their parent.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import signal
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from tenure._options import Parser, open_coordinator_async, read_tls
from tenure._settings.names import (
    CONNECT,
    DISCOVER,
    LOG_FORMAT,
    NODE_ID,
    SECRET_FILE,
    SETTINGS,
    TIMEOUT,
    TLS,
    log_level,
)
from tenure._settings.option import Option
from tenure.cli.entry import RELOAD_SIGNALS
from tenure.cli.guarded.candidacy import Candidacy
from tenure.cli.guarded.guarded_command import CommandOptions, GuardedCommand
from tenure.cli.guarded.health_check import HEALTH_OPTIONS, HealthCheck, read_health_check, watch_health
from tenure.cli.guarded.options import ELECTION, GRACE, LEASE_TIME, check_executable, read_election
from tenure.cli.guarded.signals import Effect, Relay, Signals, listen, unchanged, until_signal
from tenure.cli.guarded.supervise import lease_variables
from tenure.cli.guarded.unkillable import watch_for_unkillable
from tenure.cli.main import Signalled
from tenure.cli.output import background_stderr, duration, printable
from tenure.core.limits import RENEWED_LEASE_S, WAIT_MAX_S
from tenure.core.values import Outcome
from tenure.runtime.backoff import doubled
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import OUTAGE, CoordinationError, UsageError

if TYPE_CHECKING:
    from tenure._coordinator import AsyncCoordinator
    from tenure.core.api.lease import AsyncLease
    from tenure.electors.leadership.campaign import Preference

DESCRIPTION = """
Keep COMMAND running on one replica at a time. Start the same line on every replica. One of them is
elected and runs COMMAND, and the others are standbys that take over if it fails.

If TENURE_LISTEN is set, this process also runs the replica's Raft node, so three replicas need no
other server. Give them TENURE_DISCOVER, TENURE_SECRET_FILE and TENURE_DATA_DIR too. With --connect
or --discover, or with only TENURE_CONNECT, it is a client of a store or of other nodes instead.

COMMAND must stay in the foreground. If it exits by itself, it has failed, whatever its status.
Another replica then takes over, and this one is a standby again after a pause of 1 to 30 seconds.
'health' reports a command that keeps failing, and 'step-down' moves it to another replica.
TENURE_NAME, TENURE_TOKEN and TENURE_SLOT are set in COMMAND's environment.

SIGTERM, SIGQUIT and Ctrl-C end this process. COMMAND receives --stop-signal, and SIGKILL after
--grace seconds. If the lease cannot be renewed, COMMAND and its children are stopped sooner, before
another replica can start them. SIGHUP, SIGUSR1 and SIGUSR2 are passed to COMMAND, and ignored by a
standby.

To notice a COMMAND that hangs, pass --health-cmd. The check runs only where COMMAND runs, and not
while COMMAND is stopping. After --health-retries failed checks in a row, COMMAND is stopped, and
has failed. The options have the names of 'docker run'.

With --strategy, the best standby takes over, instead of the first. With --preempt-after, COMMAND
also moves to a better replica when that has been waiting for so long.

exit status:
  0          this process was told to stop
  1          the backend rejected the credentials, or COMMAND left a process that cannot be killed
  2          usage error, such as an address or a data directory that the node cannot use
  126, 127   COMMAND is not executable, or was not found
"""
EXAMPLE = """
example on each of three machines, with its own address in TENURE_LISTEN:
  export TENURE_DISCOVER=10.0.0.1:7101,10.0.0.2:7101,10.0.0.3:7101 TENURE_SECRET_FILE=shop.secret
  TENURE_LISTEN=10.0.0.1:7101 {prog} run consumer -- ./consume

example on a laptop (run this line in two terminals, in one directory, and stop the first):
  {prog} run clock --connect sqlite:///tenure.db -- sh -c 'while sleep 1; do date; done'
"""


def _read_stop_signal(text: str) -> signal.Signals:
    name = "SIG" + text.upper().removeprefix("SIG")
    if name not in signal.Signals.__members__:
        raise ValueError("it must be the name of a signal, such as INT or SIGQUIT")
    if name in ("SIGKILL", "SIGSTOP", "SIGCONT"):
        raise ValueError(f"{name} cannot ask a program to stop; to kill it at once, pass --grace 0")
    return signal.Signals[name]


STOP_SIGNAL: Final = Option(
    "--stop-signal", "the signal that asks COMMAND to stop, if that is not TERM", _read_stop_signal, metavar="NAME"
)
# The error for a missing backend has to mention TENURE_LISTEN, so it does not come from the parser.
_CONNECT: Final = replace(CONNECT, required=False)
OPTIONS = (
    _CONNECT,
    DISCOVER,
    SECRET_FILE,
    *TLS,
    NODE_ID,
    TIMEOUT,
    LOG_FORMAT,
    log_level("warning"),
    replace(LEASE_TIME, default=RENEWED_LEASE_S),
    *ELECTION,
    STOP_SIGNAL,
    replace(GRACE, help="seconds between the stop signal and SIGKILL when stopping COMMAND"),
    *HEALTH_OPTIONS,
)

DAEMON_SIGNALS: Final = (
    *(Relay(number, signal.SIGTERM, Effect.STOP) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)),
    *unchanged(Effect.NONE, *RELOAD_SIGNALS, signal.SIGWINCH),
)
# The pause after a failure doubles from the first to the longest, for as long as the command does not outlast that.
FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 30.0
RETRY_S: Final = 1.0
# How often a standby looks up who leads, which it only needs for its log.
LEADER_POLL_S: Final = 2.0


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME [OPTIONS] -- COMMAND [ARGUMENT ...]"
    parser.surplus = "put the command after --, as in: run NAME … -- COMMAND"
    parser.add_argument("name", metavar="NAME", help="the name of the election; use the same one on every replica")
    parser.add_options(OPTIONS)


def execute(args: argparse.Namespace) -> int:
    preference = read_election(args, "run")
    health_check = read_health_check(args)
    if status := check_executable(args.rest, f"run {args.name}"):
        return status
    if not (args.connect or args.discover):
        raise UsageError(
            "neither TENURE_LISTEN nor --connect is set",
            "set TENURE_LISTEN and TENURE_DISCOVER to form a Raft group, or pass --connect with the URL of a store, "
            "such as sqlite:///tenure.db on a laptop",
        )
    asyncio.run(_run(args, preference, health_check))
    return 0


def pause_after(outcome: Outcome, ran_s: float, last_pause_s: float) -> float:
    """Return how long to wait before asking for the lease again, after a command that ran for ``ran_s``."""
    if outcome is Outcome.CANCELLED:
        return 0.0
    if ran_s >= LONGEST_PAUSE_S:
        return FIRST_PAUSE_S
    return doubled(last_pause_s, min_s=FIRST_PAUSE_S, max_s=LONGEST_PAUSE_S)


def _say(text: str) -> None:
    background_stderr.write(f"tenure: {printable(text)}\n")


async def _run(args: argparse.Namespace, preference: Preference, health_check: HealthCheck | None) -> None:
    signals = listen(DAEMON_SIGNALS, _announce)
    with contextlib.suppress(Signalled):
        coordinator = await until_signal(_open(args), signals)
        try:
            await Runner(coordinator, args, preference, health_check, signals).run()
        finally:
            await _close(coordinator, signals)


def _announce(relay: Relay) -> None:
    if relay.effect is Effect.STOP:
        _say(f"received {relay.received.name}; shutting down")
    elif relay.received is not signal.SIGWINCH:
        _say(f"received {relay.received.name}; it is passed to the command if that runs here")


def _is_replica(args: argparse.Namespace) -> bool:
    """Return whether this process has a node of its own. A target on the command line overrides the variables."""
    has_target = _CONNECT in args.typed or DISCOVER in args.typed
    return bool(SETTINGS["LISTEN"].text_in(args.environ)) and not has_target


async def _open(args: argparse.Namespace) -> AsyncCoordinator:
    """Start or share the replica's node, without waiting for the other replicas. Or connect, however long it takes."""
    if _is_replica(args):
        from tenure._connect import awaitable
        from tenure._connect_raft import open_replica

        given = {"secret": args.secret_file, "tls": read_tls(args), "node_id": args.node_id}
        return await awaitable(open_replica)(given, {**args.environ, TIMEOUT.variable: repr(args.timeout)}, 0.0)
    if args.log_level == "warning":
        # A wrong secret gets one error that covers all nodes, instead of a warning for each as well.
        logging.getLogger("tenure.cluster.net.connection").setLevel(logging.ERROR)
    news = News()
    while True:
        try:
            return await open_coordinator_async(args)
        except OUTAGE as error:
            news.tell(_still_waiting(args.name, error))
        await asyncio.sleep(RETRY_S)


async def _close(coordinator: AsyncCoordinator, signals: Signals) -> None:
    """Close the coordinator. A voter first waits until the group can go on without it, which another Ctrl-C skips."""

    async def skip_on_request() -> None:
        # ``timeout`` and other wrappers send SIGTERM twice, which must not cut the wait short.
        while (await signals.get()).received is not signal.SIGINT:
            pass
        await coordinator.close(limit=0)

    skipping = asyncio.create_task(skip_on_request())
    try:
        await coordinator.close()
    finally:
        skipping.cancel()


def _still_waiting(name: str, error: CoordinationError) -> str:
    return f"still waiting for the lease {name!r}: {error}"


class News:
    """Prints a state when it changes."""

    def __init__(self) -> None:
        self._last = ""

    def tell(self, text: str) -> None:
        if text != self._last:
            self._last = text
            _say(text)


class Runner:
    """Alternates between waiting as a standby and running the command."""

    def __init__(
        self,
        coordinator: AsyncCoordinator,
        args: argparse.Namespace,
        preference: Preference,
        health_check: HealthCheck | None,
        signals: Signals,
    ) -> None:
        self._coordinator = coordinator
        self._name: str = args.name
        self._args = args
        self._health_check = health_check
        self._signals = signals
        self._candidacy = Candidacy(coordinator, args, preference)
        self._options = CommandOptions(
            args.rest,
            args.grace,
            keep_daemons=False,
            command_only=True,
            hangup_stops=False,
            leftovers_hint="if it went into the background, pass the option that keeps it in the foreground",
            stop_signal=args.stop_signal or signal.SIGTERM,
        )

    async def run(self) -> None:
        """Return or raise ``Signalled`` when this process is told to stop, with the lease released."""
        self._candidacy.publish(fills_all_slots=True)
        _say(f"{self._coordinator.node_id} is a candidate for {self._name!r}")
        pause_s = 0.0
        while True:
            lease = await until_signal(self._stand_by(pause_s), self._signals)
            command = GuardedCommand(self._options)
            slot = f"slot {lease.slot} of " if self._args.max_leaders > 1 else ""
            _say(f"this replica leads {slot}{self._name!r} with token {lease.token}; starting {self._options.argv[0]}")
            began = boot_clock()
            status = await self._lead(lease, command)
            ran_s = boot_clock() - began

            outcome, ending = _ending(command, status, ran_s)
            pause_s = pause_after(outcome, ran_s, pause_s)
            if command.must_exit:
                _say(f"the command {ending}")
            else:
                when = f" in {pause_s:g} s" if pause_s else ""
                _say(f"the command {ending}; this replica is a standby again{when}")
            await self._candidacy.release(lease, outcome, f"the command {ending}")
            if command.must_exit:
                return

    async def _lead(self, lease: AsyncLease, command: GuardedCommand) -> int:
        """Run the command, and watch it until it begins to stop. Return its exit status."""

        async def watch() -> None:
            watchers = [asyncio.create_task(watch_for_unkillable(command, lease, self._candidacy.observer))]
            if self._health_check is not None:
                watchers.append(asyncio.create_task(self._stop_if_unhealthy(self._health_check, lease, command)))
            await command.stopping.wait()
            for watcher in watchers:
                watcher.cancel()
            await asyncio.wait(watchers)

        watching = asyncio.create_task(watch())
        try:
            return await self._candidacy.lead(lease, command, self._signals)
        finally:
            command.stopping.set()
            await watching

    async def _stop_if_unhealthy(self, check: HealthCheck, lease: AsyncLease, command: GuardedCommand) -> None:
        report_healthy_for = partial(self._candidacy.observer.healthy_for, lease)
        report_healthy_for(0.0)
        failure = await watch_health(check, lease_variables(lease), report_healthy_for, _say)
        if not command.stopping.is_set():
            command.unhealthy = failure
            _say("the command is unhealthy; stopping it")
            command.stop(signal.SIGTERM)

    async def _stand_by(self, pause_s: float) -> AsyncLease:
        await asyncio.sleep(pause_s)
        watching = asyncio.create_task(self._log_leaders())
        refusals = News()
        try:
            while True:
                try:
                    if (lease := await self._candidacy.acquire(WAIT_MAX_S)) is not None:
                        return lease
                except UsageError:
                    raise
                except CoordinationError as error:
                    self._candidacy.observer.blocked(error)
                    if not isinstance(error, OUTAGE):
                        refusals.tell(_still_waiting(self._name, error))
                    await asyncio.sleep(RETRY_S)
        finally:
            watching.cancel()

    async def _log_leaders(self) -> None:
        """Keep saying who leads, or that the backend cannot tell. Its own warnings have the details of an outage."""
        from tenure.electors.candidates.roster import read_holders

        news = News()
        while True:
            await asyncio.sleep(LEADER_POLL_S)
            try:
                holders = await read_holders(self._coordinator._requests("state"), self._name)
            except CoordinationError:
                if _is_replica(self._args):
                    news.tell("waiting for the Raft group; it needs all replicas at its first start, and most later")
                else:
                    news.tell("waiting for the backend, which does not respond")
                continue
            if others := [each.node_id for each in holders.leaders if each.node_id != self._coordinator.node_id]:
                news.tell(f"{self._name!r} runs on {', '.join(others)}; this replica is a standby")


def _ending(command: GuardedCommand, status: int, ran_s: float) -> tuple[Outcome, str]:
    """Return how a term has ended: for the lease's history, and as the end of a sentence about the command."""
    if command.lost:
        return Outcome.LOST, "was stopped, because the lease was lost"
    if not command.ran:
        return Outcome.FAILED, "could not be started"
    if command.unhealthy:
        return Outcome.FAILED, command.unhealthy
    # If the command had already exited, a later signal to this process is not the cause.
    if command.yielded or (command.must_exit and command.interrupted):
        if status == 128 + signal.SIGKILL:
            hint = "unless the lease ran out, check --grace and --stop-signal, and end a shell script with exec"
            return Outcome.CANCELLED, f"was killed, because it did not stop in time ({hint})"
        return Outcome.CANCELLED, f"has stopped with status {status}"
    ending = f"exited with status {status} after {duration(ran_s)}"
    if status == 0:
        ending += ", although it must run in the foreground until it is stopped"
    return Outcome.FAILED, ending

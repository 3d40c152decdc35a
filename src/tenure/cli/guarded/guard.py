"""The guard process, which runs the command of ``run``, ``lock`` or ``once``, and stops it before the lease expires.

The guard is a separate program, so that the command is stopped even if its parent, which holds the lease, is paused or
killed. It only depends on the lease's deadline and on the control pipe, which closes when the parent exits. It must not
import any other tenure module, because it runs without site-packages on its path.

The guard terminates the command's entire session, which includes the process groups that ``timeout`` or a shell's job
control create. Only Linux can list the members of a session, so on other systems the guard terminates just the
command's process group.

On Linux, the guard also terminates descendants in other sessions, such as the children of ``su -c``. It cannot tell
them apart from daemons, so ``--keep-daemons`` leaves both running. It also leaves the background jobs of a command
that has succeeded.

A command may have a *stop signal* of its own, in place of SIGTERM. Its children may not understand that signal, so only
the command receives it, and only once, whatever the reason for stopping. They get SIGTERM when it has exited.

The parent writes these lines to the control pipe:

- ``deadline SECONDS``: set a new deadline, on the boot clock
- ``signal N``: forward a signal to the command
- ``stop N``: like ``end``, but with ``command_only``, the children are not signaled yet
- ``end N``: send the signal to the whole session, followed by SIGKILL after the grace period

The guard writes these lines to the status pipe:

- ``started PID`` or ``failed ERRNO``: the result of starting the command
- ``late``: the deadline was too close to start the command, so nothing ran
- ``finished CODE``: the command has exited without being terminated, but its children may still be running
- ``interrupted N``: the command has exited after the guard itself received this signal
- ``ending REASON``: the guard has begun to terminate the command
- ``survived PID``: this process cannot be killed, because it belongs to another user or is blocked on disk I/O
- ``exited CODE``: all of the command's processes have exited
- ``outlived CODE``: a process is still running at the deadline, or one in another session could not be killed

The guard never blocks on stderr, because the process that reads it may have stalled.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import os
import select
import signal
import sys
import threading
import time

# How long children may keep running after the command has exited, unless the grace period is shorter. This lets
# a filter such as ``>(gzip >log.gz)`` flush its output, and lets a daemon call setsid().
LEFTOVER_WAIT_S = 2.0

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# The longest single sleep. The timeout of select() stops counting while the machine is suspended, so a longer sleep
# could overshoot the deadline after a resume.
_MAX_SLEEP_S = 0.5
_REAP_TIMEOUT_S = 2.0
_SHORT_WAIT_S = 0.5
_LATE = -1
_NEVER = float("inf")


def clock() -> float:
    """The same clock as ``tenure.runtime.env.boot_clock``."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def prctl(option: int, value: int) -> bool:
    """Call Linux's prctl() and return whether it succeeded. The guard also works without it."""
    if not sys.platform.startswith("linux"):
        return False
    try:
        import ctypes

        return int(ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0)) == 0
    except (ImportError, OSError, AttributeError):
        return False


def original_environ() -> dict[str, str]:
    """Return the environment without the ``LC_CTYPE`` that Python sets when it starts in the C locale (PEP 538)."""
    environ = dict(os.environ)
    with contextlib.suppress(OSError), open("/proc/self/environ", "rb") as file:
        entries = (os.fsdecode(entry).partition("=") for entry in file.read().split(b"\0"))
        environ.pop("LC_CTYPE", None)
        environ.update((name, value) for name, _, value in entries if name == "LC_CTYPE")
    return environ


def _list_processes() -> list[int] | None:
    """Return the PIDs of all processes, or None if /proc is unusable."""
    with contextlib.suppress(OSError):
        # In a container, /proc may belong to a different PID namespace.
        if os.readlink("/proc/self") == str(os.getpid()):
            return [int(entry) for entry in os.listdir("/proc") if entry.isdecimal()]
    return None


def _read_status(process: int, *fields: bytes) -> list[bytes]:
    """Return fields of a process's status. Raises OSError if the process no longer exists."""
    # Do not use /proc/PID/stat. Reading it blocks while the process is inside exec(), which can take seconds for a
    # low-priority process on a busy machine, and the guard would miss its deadline.
    with open(f"/proc/{process}/status", "rb") as file:
        status = file.read()
    return [status.partition(b"\n%b:\t" % field)[2].partition(b"\n")[0] for field in fields]


def _is_live(process: int) -> bool:
    """Return False for a zombie. Raises OSError if the process no longer exists, or if /proc does not show it."""
    state, threads = _read_status(process, b"State", b"Threads")
    # A process whose main thread has exited looks like a zombie, even if its other threads are still running.
    return not state.startswith((b"Z", b"X")) or threads != b"1"


def running(session: int) -> dict[int, int] | None:
    """Map the PID of each live process in a session to its process group. Return None if /proc is unusable."""
    processes = _list_processes()
    if processes is None:
        return None
    found: dict[int, int] = {}
    for process in processes:
        with contextlib.suppress(OSError):  # The process may exit at any moment.
            if os.getsid(process) == session and _is_live(process):
                found[process] = os.getpgid(process)
    return found


def descendants(ancestor: int, *, recursive: bool = True, skip_session: int | None = None) -> dict[int, int]:
    """Map the PID of each descendant of a process, or only of each child and adopted orphan, to its process group."""
    children: dict[int, list[tuple[int, int]]] = {}
    for process in _list_processes() or []:
        with contextlib.suppress(OSError, ValueError):
            (parent,) = _read_status(process, b"PPid")
            if os.getsid(process) != skip_session:
                children.setdefault(int(parent), []).append((process, os.getpgid(process)))
    found = children.pop(ancestor, [])
    for process, _ in found if recursive else ():
        found.extend(children.pop(process, []))
    return dict(found)


def descendant_groups(*, recursive: bool = True, skip_session: int | None = None) -> set[int]:
    """Return the process groups of this process's ``descendants``."""
    groups = descendants(os.getpid(), recursive=recursive, skip_session=skip_session).values()
    # The command is in the guard's own group until it has called setsid().
    return set(groups) - {os.getpgrp()}


def topmost(processes: dict[int, int]) -> int:
    """Choose one of this process's descendants, and prefer a child of its own to that child's short-lived children.

    The lowest PID would not do, because PIDs wrap around.
    """
    return min(processes.keys() & descendants(os.getpid(), recursive=False) or processes)


def is_unkillable(process: int) -> bool:
    """Return whether a process is running, and this one lacks the permission to signal it."""
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        with contextlib.suppress(OSError):
            return _is_live(process)
        return True
    return False


@functools.cache
def proc_hides_processes() -> bool:
    """Return whether /proc hides some processes (``hidepid``)."""
    with contextlib.suppress(OSError), open("/proc/self/mounts", "rb") as file:
        return any(b"hidepid=" in line for line in file if line.split()[1] == b"/proc")
    return False


def signal_all(session: int, *numbers: int) -> None:
    """Send signals to every process group in a session, skipping those that this user may not signal."""
    members = running(session)
    hidden = [session] if members is None or proc_hides_processes() else []
    _signal_groups({*(members or {}).values(), *hidden}, numbers)


def _signal_groups(groups: set[int], numbers: tuple[int, ...]) -> None:
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            for number in numbers:
                os.killpg(group, number)


def session_is_alive(session: int) -> bool:
    """Return whether any process in the session is still running."""
    members = running(session)
    if members is None or (not members and proc_hides_processes()):
        # Probing the group is safe, because the kernel does not reuse its id while it still has a member.
        try:
            os.killpg(session, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            return True
        return True
    # A single scan can miss the child of a process that forks and exits during the scan, so scan twice.
    return bool(members or running(session))


class GuardPhase(enum.IntEnum):
    """How far the guard has got with stopping the command. It may skip phases, but never goes back."""

    RUNNING = enum.auto()
    LEFTOVERS = enum.auto()  # The command has exited on its own, and its children get a moment to finish.
    GRACEFUL = enum.auto()  # The grace period has begun, but only the command has been signaled.
    TERMINATING = enum.auto()  # The whole session has been signaled.
    KILLING = enum.auto()


class Recipient(enum.Enum):
    """The processes that a signal is sent to."""

    SESSION = enum.auto()
    ORPHANS = enum.auto()  # Processes in other sessions whose parents have exited.
    DESCENDANTS = enum.auto()  # Processes in other sessions, except the orphans that were already signaled.
    ALL = enum.auto()


class State:
    """Everything that determines which signals are due. Times are according to ``clock``.

    Args:
        deadline: the time by which all of the command's processes must have exited.
        term_lead: how many seconds before the deadline SIGTERM is sent.
        kill_lead: how many seconds before the deadline SIGKILL is sent.
        grace: the seconds between a termination request and SIGKILL. SIGKILL comes sooner if the deadline is near.
        keep_daemons: whether to leave daemons running, as described above.
        stop_signal: the signal that asks the command itself to stop.

    Attributes:
        code: the command's exit status as a shell would report it, or None while it is running.
        ending_at: when the grace period began.
        received_signal: the signal that the guard itself has received, or 0.
        signaled: the recipients of the earlier decisions.
    """

    phase = GuardPhase.RUNNING
    code: int | None = None
    exited_at = ending_at = killed_at = _NEVER
    received_signal = 0
    session_ended = False
    signaled: frozenset[Recipient] = frozenset()

    def __init__(
        self, deadline: float, term_lead: float, kill_lead: float, grace: float, keep_daemons: bool, stop_signal: int
    ) -> None:
        self.deadline = deadline
        self.term_lead = term_lead
        self.kill_lead = kill_lead
        self.grace = grace
        self.keep_daemons = keep_daemons
        self.stop_signal = stop_signal

    @property
    def ending(self) -> bool:
        return self.phase >= GuardPhase.GRACEFUL

    @property
    def uses_own_signal(self) -> bool:
        """Whether the command is running and has a stop signal of its own. Until it exits, only it is signaled."""
        return self.stop_signal != signal.SIGTERM and self.code is None

    @property
    def has_asked_to_stop(self) -> bool:
        """Whether ``terminate_at`` has nothing to add to the signals that were already sent."""
        return self.phase >= GuardPhase.TERMINATING or (self.ending and self.uses_own_signal)

    @property
    def terminate_at(self) -> float:
        return self.deadline - self.term_lead

    @property
    def orphans_at(self) -> float:
        """When the deadline is too close to keep waiting for a command such as ``su`` to exit."""
        return self.deadline - (self.term_lead + self.kill_lead) / 2

    @property
    def kill_at(self) -> float:
        return min(self.ending_at + self.grace, self.deadline - self.kill_lead)


def decide(state: State, now: float) -> dict[Recipient, int]:
    """Return the signals that are due, in the order in which to send them. This function has no side effects."""
    due: dict[Recipient, int] = {}
    if number := _session_signal(state, now):
        due[Recipient.SESSION] = number
    elif not state.ending:
        return due
    # Send SIGTERM to processes whose parents can no longer forward it. Many programs abort on a second one.
    if not state.keep_daemons and Recipient.DESCENDANTS not in state.signaled:
        if state.session_ended:
            due[Recipient.DESCENDANTS] = signal.SIGTERM
        elif Recipient.ORPHANS not in state.signaled and state.orphans_at <= now < state.kill_at:
            due[Recipient.ORPHANS] = signal.SIGTERM
    # SIGKILL is repeated, because a process may have created a new process group since the last one.
    if now >= state.kill_at:
        due[Recipient.ALL] = signal.SIGKILL
    return due


def _session_signal(state: State, now: float) -> int:
    """Return the signal that is due for the whole session, or 0."""
    if state.has_asked_to_stop:
        return 0
    expiring = now >= state.terminate_at
    if state.phase is GuardPhase.RUNNING:
        return signal.SIGTERM if expiring else state.received_signal
    if state.phase is GuardPhase.LEFTOVERS:
        # The remaining children would otherwise run without a lease.
        waited = now >= state.exited_at + min(LEFTOVER_WAIT_S, state.grace)
        return signal.SIGTERM if expiring or waited or state.received_signal else 0
    # The phase is GRACEFUL. Signal whole process groups. If the members of a pipeline were stopped one by one, the
    # consumer could take the producer's exit for the end of its input, and commit truncated data.
    return signal.SIGTERM if expiring or state.code is not None else 0


class Guard:
    """Runs one command, keeps its ``State`` up to date, and sends the signals that ``decide`` returns.

    Args:
        control: the read end of the pipe from the parent process.
        status: the write end of the pipe to the parent process.
        command_only: whether forwarded signals go only to the command, so that it can let its children finish.
        hangup_stops: whether a SIGHUP that reaches the guard itself stops the command. To a daemon, it means a reload.

    Attributes:
        outlived: whether a process could not be killed and may still be running.
    """

    def __init__(self, control: int, status: int, state: State, command_only: bool, hangup_stops: bool) -> None:
        self.control: int | None = control
        self.status = status
        self.state = state
        self.command_only = command_only
        self.hangup_stops = hangup_stops
        self.pid = 0
        self.outlived = False
        self._pending = b""
        self._queued_signals: list[int] = []
        self._is_subreaper = False
        self._childless = False
        self._signaled_orphans: set[int] = set()
        self._keyboard_interrupt = False
        self._survivor = 0
        self._stderr_thread: threading.Thread | None = None
        self._wake_read, self._wake_write = os.pipe()
        for fd in (control, status):
            os.set_inheritable(fd, False)
        for fd in (self._wake_read, self._wake_write):
            os.set_blocking(fd, False)

    def report(self, line: str) -> None:
        """Write a line to the status pipe. Errors are ignored, because the parent process may have exited."""
        with contextlib.suppress(OSError):
            os.write(self.status, line.encode() + b"\n")

    def warn(self, text: str) -> None:
        """Write a line to stderr from a thread. Other processes share stderr, so it cannot be made non-blocking."""
        if sys.stderr is None:
            return
        self._stderr_thread = threading.Thread(
            target=_write_to_stderr, args=(f"tenure: {text}\n".encode(),), daemon=True
        )
        try:
            self._stderr_thread.start()
        except RuntimeError:
            self._stderr_thread = None  # No thread could be started, so the message is dropped.

    def finish(self) -> None:
        """Wait briefly for the last message to be written to stderr."""
        if self._stderr_thread is not None:
            self._stderr_thread.join(_SHORT_WAIT_S)

    def start(self, command: list[str]) -> int:
        """Start the command in a new session. Return 0 on success, an errno on failure, or ``_LATE``."""
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        stopping = [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT]
        if self.hangup_stops:
            stopping.append(signal.SIGHUP)
        # Log rotation often signals every process of a service, with ``systemctl kill`` or ``pkill -f``. The guard must
        # survive that, because the command dies with it.
        for number in (*stopping, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            # Signals that the parent process ignores, as under ``nohup``, stay ignored here and in the command.
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._on_stop_signal if number in stopping else lambda *_: None)
        self._is_subreaper = prctl(_PR_SET_CHILD_SUBREAPER, 1)
        error_read, error_write = os.pipe()
        own = os.getpid()
        # The parent process may have sent a newer deadline by now.
        self._listen(0.0)
        if self.control is None or self._is_time_to_terminate():
            return _LATE
        self.pid = os.fork()
        if self.pid == 0:
            self._exec_command(command, own, error_write)
        os.close(error_write)
        problem = b""
        # exec() can be slow on a slow disk, so the deadline also applies to a command that is still starting.
        while not self._is_time_to_terminate():
            if select.select([error_read], [], [], _MAX_SLEEP_S)[0]:
                break
        # Check once more, because the child may have reported a failure while the machine was suspended.
        if select.select([error_read], [], [], 0)[0]:
            problem = os.read(error_read, 16)
        os.close(error_read)
        for early in self._queued_signals:
            self._send(early)
        return int(problem) if problem else 0

    def _is_time_to_terminate(self) -> bool:
        return clock() >= self.state.terminate_at

    def _on_stop_signal(self, number: int, _frame: object) -> None:
        self.state.received_signal = number

    def _exec_command(self, command: list[str], guard: int, error_write: int) -> None:
        """Replace this child process with the command. Never returns."""
        try:
            os.setsid()
            signal.set_wakeup_fd(-1)
            # Python ignores these two signals, and the command would inherit that setting.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
            if self.state.uses_own_signal:
                # A shell starts its background jobs with SIGINT and SIGQUIT ignored, which many programs then respect.
                signal.signal(self.state.stop_signal, signal.SIG_DFL)
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != guard:
                os._exit(127)
            # Check the deadline again, because the machine may have been suspended since the fork.
            if self._is_time_to_terminate():
                os.write(error_write, str(_LATE).encode())
                os._exit(127)
            os.execvpe(command[0], command, original_environ())
        except OSError as error:
            os.write(error_write, str(error.errno).encode())
        finally:
            os._exit(127)

    def kill(self) -> int:
        """Kill all processes immediately, wait for them, and return the command's exit status."""
        until: float | None = None
        while True:
            self._kill_all()
            self._reap()
            now = clock()
            if self.state.code is not None:
                until = now + _REAP_TIMEOUT_S if until is None else until
                self.outlived = self._session_is_alive() or self._has_descendants_to_stop()
                if now >= until or not self.outlived:
                    return self.state.code
            time.sleep(0.005)

    def watch(self) -> int:
        """Supervise the command until all of its processes have exited, or the guard gives up on killing them.

        Returns the command's exit status, which is 128 + n if it was killed by signal n.
        """
        state = self.state
        while True:
            begun = clock()
            self._reap()
            interrupted = state.ending or state.received_signal or self._keyboard_interrupt
            if state.keep_daemons and state.code == 0 and not interrupted:
                return state.code
            if state.code is not None and not self._session_is_alive():
                if not self._has_descendants_to_stop():
                    return state.code
                state.session_ended = True
            now = clock()
            due = decide(state, now)
            for recipient, number in due.items():
                self._signal(recipient, number, now)
            overdue = Recipient.ALL in due and now >= state.killed_at + _REAP_TIMEOUT_S
            if overdue and self._should_give_up(now) and state.code is not None:
                self.outlived = True
                return state.code
            self._sleep(clock() - begun)

    def _signal(self, recipient: Recipient, number: int, now: float) -> None:
        state = self.state
        state.signaled |= {recipient}
        if recipient is Recipient.SESSION:
            why = "lease" if now >= state.terminate_at else "signal"
            self._end(number, "leftovers" if state.phase is GuardPhase.LEFTOVERS else why)
        elif recipient is Recipient.ORPHANS:
            self._signaled_orphans = descendant_groups(recursive=False, skip_session=self.pid)
            _signal_groups(self._signaled_orphans, (number, signal.SIGCONT))
        elif recipient is Recipient.DESCENDANTS:
            _signal_groups(descendant_groups() - self._signaled_orphans, (number, signal.SIGCONT))
        else:
            state.phase = GuardPhase.KILLING
            state.killed_at = min(state.killed_at, now)
            if state.code is None:
                # Kill the main process group first, because scanning /proc is slow with thousands of processes.
                self._send(number)
            self._kill_all()

    def _kill_all(self) -> None:
        self._signal_session(signal.SIGKILL)
        if not self.state.keep_daemons:
            _signal_groups(descendant_groups(), (signal.SIGKILL,))

    def _signal_session(self, *numbers: int) -> None:
        # The id of a session that has ended may be reused by an unrelated process.
        if not self.state.session_ended:
            signal_all(self.pid, *numbers)

    def _should_give_up(self, now: float) -> bool:
        """Report a process that cannot be killed, and return whether to stop trying.

        The guard keeps trying for as long as the parent process can renew the lease.
        """
        if self.state.session_ended:
            return True  # What remains may be another user's daemon, which would never exit.
        members = running(self.pid)
        if members and not self._survivor:
            self._survivor = topmost(members)
            self.report(f"survived {self._survivor}")
        # Without a usable /proc, the remaining process may be a zombie that never goes away, so give up.
        return members is None or (not members and proc_hides_processes()) or now >= self.state.deadline

    def _sleep(self, scan_s: float) -> None:
        state = self.state
        now = clock()
        sleep_s = _MAX_SLEEP_S
        if state.phase is GuardPhase.KILLING or state.code is not None:
            # There is no notification when a session becomes empty, so poll, using at most 10% of the time.
            sleep_s = min(max(0.02, 10 * scan_s), sleep_s)
        if state.phase is not GuardPhase.KILLING:
            next_step = min(
                _NEVER if state.has_asked_to_stop else state.terminate_at,
                state.orphans_at if now < state.orphans_at else _NEVER,
                state.kill_at if state.ending else _NEVER,
            )
            sleep_s = min(max(next_step - now, 0.001), sleep_s)
        self._listen(sleep_s)

    def _listen(self, sleep_s: float) -> None:
        watched = [self._wake_read] if self.control is None else [self._wake_read, self.control]
        ready, _, _ = select.select(watched, [], [], sleep_s)
        if self._wake_read in ready:
            os.read(self._wake_read, 512)
        if self.control is not None and self.control in ready:
            self._read_control(self.control)

    def _read_control(self, control: int) -> None:
        data = os.read(control, 4096)
        if not data:
            self.control = None
            if not self.state.ending:
                self._end(signal.SIGTERM, "orphaned")
                self.warn("the process that held the lease was killed; terminating its command")
            else:
                # The parent was killed while the command was shutting down, so skip the rest of the grace period.
                self.state.grace = 0.0
            return
        *lines, self._pending = (self._pending + data).split(b"\n")
        for line in lines:
            word, _, value = line.partition(b" ")
            if word == b"deadline":
                self.state.deadline = float(value)
            elif word == b"signal":
                self._keyboard_interrupt |= int(value) in (signal.SIGINT, signal.SIGQUIT)
                self._send(int(value))
            elif word == b"stop" and self.command_only and not self.state.uses_own_signal:
                self._stop(int(value), "signal")
            elif word in (b"stop", b"end"):
                self._end(int(value), "signal")

    def _stop(self, number: int, why: str) -> None:
        """Begin a graceful shutdown, or repeat its signal."""
        self._send(number)
        self._send(signal.SIGCONT)
        self._advance(GuardPhase.GRACEFUL, why)

    def _end(self, number: int, why: str) -> None:
        """Signal the whole session, and start the grace period unless it has already started."""
        if self.state.uses_own_signal:
            if not self.state.ending:
                self._stop(self.state.stop_signal, why)
            return
        if not self.pid:
            self._queued_signals.append(number)
        else:
            # A stopped process handles no signal except SIGKILL until it is resumed, so also send SIGCONT.
            self._signal_session(number, signal.SIGCONT)
        self._advance(GuardPhase.TERMINATING, why)

    def _advance(self, phase: GuardPhase, why: str) -> None:
        if not self.state.ending:
            self.state.ending_at = clock()
            self.report(f"ending {why}")
        self.state.phase = max(self.state.phase, phase)

    def _send(self, number: int) -> None:
        """Send a signal to the command's process group as a terminal does, unless ``command_only`` applies."""
        if not self.pid:
            self._queued_signals.append(number)
        elif self.command_only and number not in (signal.SIGKILL, signal.SIGCONT):
            if self.state.code is None:
                with contextlib.suppress(PermissionError):
                    os.kill(self.pid, number)
        elif not self.state.session_ended:
            _signal_groups({self.pid}, (number,))

    def _session_is_alive(self) -> bool:
        if self._childless or self.state.session_ended:
            return False
        found = session_is_alive(self.pid)
        if not found:
            # Reap any process that has just exited and is still a zombie.
            self._reap()
        return found

    def _has_descendants_to_stop(self) -> bool:
        return self._is_subreaper and not self._childless and not self.state.keep_daemons

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                # Linux reparents the command's orphaned processes to this one (PR_SET_CHILD_SUBREAPER), so having no
                # children means that all of them have exited.
                self._childless = self._is_subreaper
                return
            if pid == 0:
                return
            if pid == self.pid:
                code = os.waitstatus_to_exitcode(status)
                self.state.code = 128 - code if code < 0 else code
                self.state.exited_at = clock()
                self.state.phase = max(self.state.phase, GuardPhase.LEFTOVERS)
                if self.state.received_signal:
                    self.report(f"interrupted {self.state.received_signal}")
                elif not self.state.ending:
                    self.report(f"finished {self.state.code}")


def _write_to_stderr(line: bytes) -> None:
    with contextlib.suppress(OSError):
        os.write(2, line)


def main(argv: list[str]) -> int:
    control = int(argv[0])
    status = int(argv[1])
    deadline, term_lead, kill_lead, grace = map(float, argv[2:6])
    keep_daemons, command_only, hangup_stops = (flag == "True" for flag in argv[6:9])
    state = State(deadline, term_lead, kill_lead, grace, keep_daemons, stop_signal=int(argv[9]))
    guard = Guard(control, status, state, command_only, hangup_stops)
    try:
        problem = guard.start(argv[10:])
        if problem:
            guard.report("late" if problem == _LATE else f"failed {problem}")
            return 1
        guard.report(f"started {guard.pid}")
        code = guard.watch()
    except BaseException as error:
        if not guard.pid:
            raise
        # Kill the command, because nothing would be left to stop it when the lease expires.
        code = guard.kill()
        guard.warn(f"the guard process failed and killed its command: {error!r}")
    guard.report(f"{'outlived' if guard.outlived else 'exited'} {code}")
    guard.finish()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

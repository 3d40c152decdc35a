"""The guard: the process between ``lock`` and its command. It ends the command before the lease can pass to another.

It is a separate program, so that a stopped or killed ``lock`` does not leave the command running. All it needs is the control pipe, which
closes when ``lock`` ends, and the lease's deadline on the machine's clock. It imports no other module of this project, because it runs
without our packages on its path.

The guard ends the whole session of the command: its process group, and the groups that ``timeout`` or a shell's ``set -m`` make within it.
Only Linux tells who belongs to a session. Elsewhere the guard ends the command's process group.

``lock`` writes these lines to the control pipe:

- ``deadline SECONDS``: the new deadline, by the boot clock
- ``signal N``: pass a signal on
- ``end N``: send the signal, and KILL after the grace period

The guard writes these lines to the status pipe:

- ``started PID``, or ``failed ERRNO``, or ``late``: the deadline came before the command could start, and nothing ran
- ``ending WHY``
- ``survived PID``: this process cannot be killed, because it belongs to another user or waits for a disk
- ``exited CODE``: nothing of the session runs any more; or ``outlived CODE``: something does, and the deadline has come.
  Or a signal has ended the command, and a process of another session is left

The guard never waits for stderr, whose reader may have stopped.
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import signal
import sys
import threading
import time

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# select's timeout does not count the time in which the machine sleeps. This bounds how late the guard acts afterwards.
_LONGEST_NAP_S = 0.5
_REAP_PATIENCE_S = 2.0
_SAY_PATIENCE_S = 0.5
_LATE = -1


def clock() -> float:
    """The same clock as ``tenure.core.runtime.env.boot_clock``."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def prctl(option: int, value: int) -> bool:
    """Set an option of this process on Linux. Returns whether that worked: the pipe alone has to do if not."""
    if not sys.platform.startswith("linux"):
        return False
    try:
        import ctypes

        return int(ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0)) == 0
    except (ImportError, OSError, AttributeError):
        return False


def running(session: int) -> dict[int, int] | None:
    """Return the running processes of a session: process id to process group, without zombies. None: this system does not tell."""
    found: dict[int, int] = {}
    try:
        # In a container, /proc may show other processes than ours.
        if os.readlink("/proc/self") != str(os.getpid()):
            return None
        processes = [int(entry) for entry in os.listdir("/proc") if entry.isdecimal()]
    except OSError:
        return None
    for process in processes:
        try:
            with open(f"/proc/{process}/stat", "rb") as file:
                # The program's name is in brackets, and may contain any characters.
                fields = file.read().rpartition(b")")[2].split()
            group, its_session, threads = int(fields[2]), int(fields[3]), int(fields[17])
        except (OSError, ValueError, IndexError):
            continue  # It has just ended.
        # A program looks like a zombie if its first thread has ended, even while others run.
        if its_session == session and (fields[0] not in (b"Z", b"X") or threads > 1):
            found[process] = group
    return found


@functools.cache
def hides() -> bool:
    """Return whether /proc hides some processes (``hidepid``)."""
    with contextlib.suppress(OSError), open("/proc/self/mounts", "rb") as file:
        return any(b"hidepid=" in line for line in file if line.split()[1] == b"/proc")
    return False


def signal_all(session: int, *numbers: int) -> None:
    """Send signals to every process group of a session, as far as this user may."""
    members = running(session)
    for group in {*(members or {}).values(), *([session] if members is None or hides() else [])}:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            for number in numbers:
                os.killpg(group, number)


def anything_runs(session: int) -> bool:
    """Return whether anything of a session runs."""
    members = running(session)
    if members is None or (not members and hides()):
        # The system does not reuse the group's number while a member is left.
        try:
            os.killpg(session, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            return True
        return True
    # One look can miss the child of a process that forks and ends meanwhile. Two looks in a row cannot.
    return bool(members or running(session))


class Guard:
    """One command and the deadline it must not outlive.

    Args:
        control: read end of the pipe from ``lock``.
        status: write end of the pipe to ``lock``.
        deadline: boot-clock seconds at which nothing of the command may run any more.
        term_lead: seconds before the deadline at which TERM is sent.
        kill_lead: seconds before the deadline at which KILL is sent.
        grace: seconds between a requested end and KILL, if the deadline leaves them.

    Attributes:
        code: the command's exit status, as a shell reports it; None while it runs.
        outlived: something of the session could not be killed and may still run.
    """

    def __init__(
        self, control: int, status: int, deadline: float, term_lead: float, kill_lead: float, grace: float
    ) -> None:
        self.control: int | None = control
        self.status = status
        self.deadline = deadline
        self.term_lead = term_lead
        self.kill_lead = kill_lead
        self.grace = grace
        self.pid = 0
        self.code: int | None = None
        self.ending_at: float | None = None
        self.killed_at: float | None = None
        self.outlived = False
        self.asked = 0
        self._pending = b""
        self._early: list[int] = []
        self._adopts = False
        self._childless = False
        self._look_s = 0.0
        self._survivor = 0
        self._saying: threading.Thread | None = None
        self._wake_read, self._wake_write = os.pipe()
        for fd in (control, status):
            os.set_inheritable(fd, False)
        for fd in (self._wake_read, self._wake_write):
            os.set_blocking(fd, False)

    def tell(self, line: str) -> None:
        """Write a line to the status pipe, if ``lock`` still runs."""
        with contextlib.suppress(OSError):
            os.write(self.status, line.encode() + b"\n")

    def say(self, text: str) -> None:
        """Write a line to stderr without waiting. Other processes share stderr, so it cannot be made non-blocking."""
        if sys.stderr is None:
            return
        self._saying = threading.Thread(target=_write_to_stderr, args=(f"tenure: {text}\n".encode(),), daemon=True)
        try:
            self._saying.start()
        except RuntimeError:
            self._saying = None  # The system refused a thread.

    def finish(self) -> None:
        """Wait a moment until the last line is written."""
        if self._saying is not None:
            self._saying.join(_SAY_PATIENCE_S)

    def start(self, command: list[str]) -> int:
        """Run the command in a session of its own. Returns 0, the errno of a failure, or ``_LATE``."""
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # Signals that ``lock`` ignored (``nohup``) stay ignored here and in the command.
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._asked_to_end)
        self._adopts = prctl(_PR_SET_CHILD_SUBREAPER, 1)
        error_read, error_write = os.pipe()
        own = os.getpid()
        # ``lock`` may have sent a newer deadline by now.
        self._listen(0.0)
        if self.control is None or self._time_is_over():
            return _LATE
        self.pid = os.fork()
        if self.pid == 0:
            self._become(command, own, error_write)
        os.close(error_write)
        problem = b""
        # A program on a slow disk may take long to start. It is ended at the deadline like one that runs.
        while not self._time_is_over():
            if select.select([error_read], [], [], _LONGEST_NAP_S)[0]:
                break
        # Look once more: the machine may have slept while the child reported a failure.
        if select.select([error_read], [], [], 0)[0]:
            problem = os.read(error_read, 16)
        os.close(error_read)
        for early in self._early:
            self._send(early)
        return int(problem) if problem else 0

    def _time_is_over(self) -> bool:
        return clock() >= self.deadline - self.term_lead

    def _asked_to_end(self, number: int, _frame: object) -> None:
        self.asked = number

    def _become(self, command: list[str], guard: int, error_write: int) -> None:
        """Replace this child process by the command. Does not return."""
        try:
            os.setsid()
            signal.set_wakeup_fd(-1)
            # Python ignores these two, and the command would inherit that.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != guard:
                os._exit(127)
            # Check again: the machine may have slept, and the guard may have given up this process.
            if self._time_is_over():
                os.write(error_write, str(_LATE).encode())
                os._exit(127)
            os.execvp(command[0], command)
        except OSError as error:
            os.write(error_write, str(error.errno).encode())
        finally:
            os._exit(127)

    def kill(self) -> int:
        """Kill the session at once and wait for its end."""
        until: float | None = None
        while True:
            signal_all(self.pid, signal.SIGKILL)
            self._reap()
            now = clock()
            if self.code is not None:
                until = now + _REAP_PATIENCE_S if until is None else until
                self.outlived = self._anything_runs()
                if now >= until or not self.outlived:
                    return self.code
            time.sleep(0.005)

    def watch(self) -> int:
        """Wait until nothing of the session runs or ``outlived`` is set. Returns the command's exit status (128 + n for signal n)."""
        while True:
            begun = clock()
            self._reap()
            if self.code is not None and not self._anything_runs():
                # ``su -c`` runs its command in another session, and leaves it behind when it is killed.
                self.outlived = self.code > 128 and self._has_children()
                return self.code
            now = clock()
            if self.code is not None and self.ending_at is None:
                # The command has ended, but its children would go on without a lease.
                self._end(signal.SIGTERM, "leftovers")
            elif self.ending_at is None and self._time_is_over():
                self._end(signal.SIGTERM, "lease")
            elif self.asked and self.ending_at is None:
                self._end(self.asked, "signal")
            if self.ending_at is not None and now >= self._kill_at():
                self.killed_at = now if self.killed_at is None else self.killed_at
                if self.code is None:
                    self._send(signal.SIGKILL)  # First, since reading /proc takes long among thousands of processes.
                # Every time: a process may have made a new process group since the last KILL.
                signal_all(self.pid, signal.SIGKILL)
                if now >= self.killed_at + _REAP_PATIENCE_S and self._gives_up(now) and self.code is not None:
                    self.outlived = True
                    return self.code
            self._look_s = clock() - begun
            self._sleep(clock())

    def _gives_up(self, now: float) -> bool:
        """Report a process that cannot be killed. Returns whether to stop trying: ``lock`` keeps the name taken as long as it can."""
        members = running(self.pid)
        if members and not self._survivor:
            self._survivor = min(members)
            self.tell(f"survived {self._survivor}")
        # Where the system does not tell, it may be a zombie that stays for ever.
        return members is None or (not members and hides()) or now >= self.deadline

    def _kill_at(self) -> float:
        assert self.ending_at is not None
        return min(self.ending_at + self.grace, self.deadline - self.kill_lead)

    def _sleep(self, now: float) -> None:
        nap = _LONGEST_NAP_S
        if self.killed_at is not None or self.code is not None:
            # No event reports the end of the last process. Spend at most a tenth of the time on looking.
            nap = min(max(0.02, 10 * self._look_s), nap)
        if self.killed_at is None:
            next_step = self.deadline - self.term_lead if self.ending_at is None else self._kill_at()
            nap = min(max(next_step - now, 0.001), nap)
        self._listen(nap)

    def _listen(self, nap: float) -> None:
        watched = [self._wake_read] if self.control is None else [self._wake_read, self.control]
        ready, _, _ = select.select(watched, [], [], nap)
        if self._wake_read in ready:
            os.read(self._wake_read, 512)
        if self.control is not None and self.control in ready:
            self._hear(self.control)

    def _hear(self, control: int) -> None:
        data = os.read(control, 4096)
        if not data:
            self.control = None
            if self.code is None and self.ending_at is None:
                self._end(signal.SIGTERM, "orphaned")
                self.say("the process that held the lease was killed: ending its command")
            elif self.ending_at is not None:
                # ``lock`` was killed while its command was ending. Whoever killed it waits for nothing any more.
                self.grace = 0.0
            return
        *lines, self._pending = (self._pending + data).split(b"\n")
        for line in lines:
            word, _, value = line.partition(b" ")
            if word == b"deadline":
                self.deadline = float(value)
            elif word == b"signal":
                self._send(int(value))
            elif word == b"end":
                self._end(int(value), "signal")

    def _end(self, number: int, why: str) -> None:
        if not self.pid:
            self._early.append(number)
        else:
            # A stopped process handles no signal but KILL until it continues.
            signal_all(self.pid, number, signal.SIGCONT)
        if self.ending_at is None:
            self.ending_at = clock()
            self.tell(f"ending {why}")

    def _send(self, number: int) -> None:
        """Send a signal to the command's own process group, as a terminal does."""
        if not self.pid:
            self._early.append(number)
            return
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)

    def _anything_runs(self) -> bool:
        if self._childless:
            return False
        found = anything_runs(self.pid)
        if not found:
            # A process that has just ended may still be a zombie. Collect it.
            self._reap()
        return found

    def _has_children(self) -> bool:
        """Whether a child is left after a moment for those that are just ending."""
        until = clock() + _SAY_PATIENCE_S
        while self._adopts and not self._childless and clock() < until:
            time.sleep(0.005)
            self._reap()
        return self._adopts and not self._childless

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                # Orphans become children of this process. Without children, nothing of the command is left.
                self._childless = self._adopts
                return
            if pid == 0:
                return
            if pid == self.pid:
                code = os.waitstatus_to_exitcode(status)
                self.code = 128 - code if code < 0 else code


def _write_to_stderr(line: bytes) -> None:
    with contextlib.suppress(OSError):
        os.write(2, line)


def main(argv: list[str]) -> int:
    control, status = int(argv[0]), int(argv[1])
    deadline, term_lead, kill_lead, grace = map(float, argv[2:6])
    guard = Guard(control, status, deadline, term_lead, kill_lead, grace)
    try:
        problem = guard.start(argv[6:])
        if problem:
            guard.tell("late" if problem == _LATE else f"failed {problem}")
            return 1
        guard.tell(f"started {guard.pid}")
        code = guard.watch()
    except BaseException as error:
        if not guard.pid:
            raise
        # The command must not run without its guard.
        code = guard.kill()
        guard.say(f"the guard broke and has killed its command: {error!r}")
    guard.tell(f"{'outlived' if guard.outlived else 'exited'} {code}")
    guard.finish()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Warns of work that a program has defined, but will not run, or has given the name of other work.

The health check cannot report work that no process has ever started. But many programs import definitions only to
submit runs, to run a command or to test them, so most of these rules apply only to functions of the main script.
"""

from __future__ import annotations

import atexit
import os
import re
import sys
import weakref
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from tenure.core.api.coordinator import AnyCoordinator
from tenure.electors.callables import place_of
from tenure.runtime import logs
from tenure.runtime.env import boot_clock
from tenure.runtime.forks import PerProcess

logger = logs.Logger(__name__)

# A program may define a job for each of its tenants, and only submit to them.
REMEMBERED_MAX: Final = 100
# The most names of one coordinator that are compared with later definitions.
NAMES_MAX: Final = 10_000
# A program that ends this soon after ``start`` has expected it to block.
AT_ONCE_S: Final = 3.0
_SUBCOMMAND: Final = re.compile(r"[A-Za-z][\w-]*|-h|--help|--version")
# Under a test runner, or if ``multiprocessing`` has started a child, the script need not run the work itself.
_RUNNERS: Final = ("pytest", "unittest.main", "multiprocessing.popen_")

Kind = Literal["leader", "supervisor", "schedule", "job"]


class _Name(NamedTuple):
    """Leaders and supervisors share one set of names, and jobs and schedules another. A job may have versions."""

    name: str
    is_election: bool
    version: int


class _Definition(NamedTuple):
    kind: Kind
    coordinator: Callable[[], object]
    is_in_script: bool


@dataclass
class _Program:
    """What this process has done so far.

    Attributes:
        unstarted: the definitions that have been neither started nor reported, by name.
        unclosed: when each of the script's leaders and supervisors that are still open was started, by name.
        places: where the function with each name is defined, for each coordinator.
        has_started: whether it has started any work.
        has_delegated: whether it has submitted a run or forked, so that other processes may do the work.
    """

    unstarted: dict[str, _Definition] = field(default_factory=dict)
    unclosed: dict[str, float] = field(default_factory=dict)
    places: weakref.WeakKeyDictionary[object, dict[_Name, str]] = field(default_factory=weakref.WeakKeyDictionary)
    has_started: bool = False
    has_delegated: bool = False


_programs: Final = PerProcess(_Program)


def note_defined(kind: Kind, name: str, function: object, coordinator: AnyCoordinator, version: int = 1) -> None:
    _check_name(_Name(name, kind in ("leader", "supervisor"), version), function, coordinator)
    unstarted = _programs.get().unstarted
    if len(unstarted) < REMEMBERED_MAX:
        is_in_script = getattr(function, "__module__", None) == "__main__"
        unstarted[name] = _Definition(kind, weakref.ref(coordinator.blocking), is_in_script)


def _check_name(name: _Name, function: object, coordinator: AnyCoordinator) -> None:
    """Warn if another function has this name, as after a decorator was copied. The same one may be defined again."""
    places = _programs.get().places.setdefault(coordinator.blocking, {})
    place = place_of(function)
    if (earlier := places.get(name, place)) != place:
        hint = "each of them gets only a part of the calls, or none; give each function its own name"
        logger.warning("work.defined_twice name=%s first=%s second=%s hint=%s", name.name, earlier, place, hint)
    if len(places) < NAMES_MAX:
        places[name] = place


def note_started(name: str) -> None:
    program = _programs.get()
    program.has_started = True
    found = program.unstarted.pop(name, None)
    # A job that is left open has a warning of its own.
    if found is not None and found.is_in_script and found.kind in ("leader", "supervisor"):
        program.unclosed[name] = boot_clock()


def note_closed(name: str) -> None:
    _programs.get().unclosed.pop(name, None)


def note_delegated() -> None:
    if (program := _programs.peek()) is not None:
        program.has_delegated = True


def check_served(served: Collection[object]) -> None:
    """Warn of the work that ``serve`` has not been given. Call this when it has started the rest."""
    program = _programs.get()
    coordinators = [getattr(each, "blocking", None) for each in served]

    def is_forgotten(definition: _Definition) -> bool:
        if not program.has_started and (coordinator := definition.coordinator()) is not None:
            return definition.is_in_script or coordinator in coordinators
        # A program may serve its leaders, and leave its jobs to other workers.
        return definition.is_in_script and definition.kind != "job"

    if names := [name for name, each in program.unstarted.copy().items() if is_forgotten(each)]:
        hint = "this process will not run it; pass each to tenure.serve, or define it in another module"
        logger.warning_once("work.not_served names=%s hint=%s", ",".join(names), hint)
        for name in names:
            program.unstarted.pop(name, None)


def _check_at_exit() -> None:
    program = _programs.peek()
    if program is None or not _ends_as_a_plain_script():
        return
    if names := [name for name, at in program.unclosed.copy().items() if boot_clock() - at < AT_ONCE_S]:
        hint = "start() does not block, and the program has ended; call tenure.serve instead"
        logger.warning("work.closed_at_exit names=%s hint=%s", ",".join(names), hint)
    if program.has_started or program.has_delegated or any(map(_SUBCOMMAND.fullmatch, sys.argv[1:])):
        return
    if names := [name for name, each in program.unstarted.copy().items() if each.is_in_script]:
        hint = "pass each to tenure.serve; in a web application, start tenure as the page for your framework shows"
        logger.warning("work.never_started names=%s hint=%s", ",".join(names), hint)


def _ends_as_a_plain_script() -> bool:
    has_raised = hasattr(sys, "last_value")
    is_interactive = hasattr(sys, "ps1")
    return not (has_raised or is_interactive or any(name.startswith(_RUNNERS) for name in sys.modules.copy()))


atexit.register(_check_at_exit)
os.register_at_fork(after_in_parent=note_delegated)

"""Refuses to start a job while a different function with its name and version is running in this process.

The two would share one queue, so each would execute some of the other's runs.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakValueDictionary

from tenure.electors.callables import place_of
from tenure.jobs.definition import Definition
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import PerProcess

_started: Final[PerProcess[WeakValueDictionary[object, Definition]]] = PerProcess(WeakValueDictionary)


def claim_name(job: Definition) -> None:
    """Raise UsageError if the name is taken. The same function may be started any number of times."""
    started = _started.get()
    key = (id(job.storage.backend), job.name, job.options.version)
    other = started.setdefault(key, job)
    if other.local.stopping.is_set():
        started[key] = job
    elif place_of(other.function) != place_of(job.function):
        raise UsageError(
            f"job {job.name!r} is already running as {place_of(other.function)}, "
            f"so {place_of(job.function)} would execute some of its runs",
            "give each function its own name; to replace a function, close its job first or increase the version",
        )

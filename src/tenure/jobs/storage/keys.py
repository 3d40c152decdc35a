"""The key layout of the records and leases that jobs use.

==========================================  ===================================================================
``job/run/JOB/ID``                          a ``StoredRun``, kept until its retention expires
``job/queue/JOB/TIME.BASE.RANDOM``          an ``Entry`` for a run that is ready, running or due soon
``job/later/TIME.BASE.RANDOM/JOB``          an ``Entry`` for a run that is due later
``job/parked/JOB/TIME.BASE.RANDOM``         an ``Entry`` for a run that is waiting for an operator
``job/archive/JOB/HASH``                    hashes of older finished runs, on a backend with limited capacity
``job/resolution/JOB/INSTANCE/KEY/TOKEN``   a ``Resolution``, written once
``job/duplicate/JOB/KEY``                   a ``Duplicate``
``job/about/JOB``                           a ``Registration``
``job/control/JOB``                         a ``Control``; ``job/control/.losses`` holds the ``DeclaredLosses``
``job/cursor/JOB``, ``job/history/JOB``     a ``Cursor`` and a ``JobHistory``
``job/swept/JOB``                           a ``Swept``
``job/worker/ID``                           a ``WorkerRecord``, valid while the lease ``job/.worker/ID`` is held
``job/notify/N``                            a recent notification, if the backend cannot attach it to a write
==========================================  ===================================================================

There are no multi-key transactions, so the order of writes ensures that an unfinished run always has a queue entry:
first write the new entry, then the run that refers to it, and finally delete the old entry. ``BASE`` is the version of
the run that the second write expects. An entry that its run does not refer to can be deleted once the run's version
differs from ``BASE``.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final, NamedTuple

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.limits import JOB_REGISTRATIONS
from tenure.jobs.records import Control, Cursor, JobHistory, Registration, StoredRun, Swept

ID_MAX_CHARACTERS: Final = 255
ARCHIVE_BUCKETS: Final = 16_384

NOTIFY: Final = "job/notify/"
QUEUE: Final = "job/queue/"
LATER: Final = "job/later/"
PARKED: Final = "job/parked/"
CONTROL: Final = "job/control/"
DECLARED: Final = CONTROL + ".losses"
WORKER_LEASE: Final = "job/.worker/"
_is_job_name: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_\-:.]{0,99}").fullmatch
# A plain id is shorter than a SHA-256 hex digest, so it can never collide with the hash of another id.
_is_plain_id: Final = re.compile(r"[A-Za-z0-9_\-:./]{1,63}").fullmatch
_entry_key: Final = re.compile(r"job/(?:later/|\w+/([^/]+)/)(\d+)\.(\d+)\.\w+(?:/([^/]+))?").fullmatch

FOLDERS: Final[dict[type, str]] = {
    Registration: JOB_REGISTRATIONS,
    Control: CONTROL,
    Cursor: "job/cursor/",
    JobHistory: "job/history/",
    Swept: "job/swept/",
}


def job_name(value: object) -> str:
    if not isinstance(value, str) or not _is_job_name(value):
        hint = "use 1 to 100 characters from A-Z a-z 0-9 _ - : . and start with a letter or digit"
        raise UsageError(f"{arguments.shown(value)} is not a valid name for a job", hint)
    return value


def slot(id: object) -> str:
    """Return the key segment for a run id. Ids that are long or contain special characters are hashed."""
    if not isinstance(id, str) or not id:
        raise UsageError(f"run id must be a non-empty string, got {arguments.shown(id)}", 'for example, "order-17"')
    return id if _is_plain_id(id) else _hashed(id)


def name_slot(name: str) -> str:
    """Return the key segment for a job name. Celery beat and APScheduler allow any name, so it may be hashed."""
    return name if _is_job_name(name) else _hashed(name)


def _hashed(text: str) -> str:
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


def run_lease_name(job: str, id: str) -> str:
    return f"job/{job}/{slot(id)}"


def is_run_lease_of(job: str, name: str) -> bool:
    return name.startswith(f"job/{job}/")


def is_job_lease(name: str) -> bool:
    """Return whether this is the lease of a run or of a worker."""
    return name.startswith("job/")


def is_worker_lease(name: str) -> bool:
    return name.startswith(WORKER_LEASE)


class EntryKey(NamedTuple):
    """The fields encoded in a queue entry's key. ``time`` is when the run is due, or else when it was submitted."""

    job: str
    time: float
    base: int

    @classmethod
    def of(cls, key: str) -> EntryKey | None:
        found = _entry_key(key)
        return found and cls(found[1] or found[4] or "", int(found[2]) / 1e6, int(found[3]))


def is_queued(entry: str | None) -> bool:
    return entry is not None and entry.startswith(QUEUE)


def resolution_key(run: StoredRun, key: str, token: int) -> str:
    return f"job/resolution/{run.job}/{run.instance}/{key}/{token}"


def worker_key(lease_name: str) -> str:
    return "job/worker/" + lease_name.removeprefix(WORKER_LEASE)


def bucket(job: str, id: str) -> tuple[str, bytes]:
    digest = sha256(slot(id).encode()).digest()
    return f"job/archive/{job}/{int.from_bytes(digest[-4:], 'big') % ARCHIVE_BUCKETS:x}", digest[:8]

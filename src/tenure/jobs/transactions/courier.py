"""This process's link to a backend, for the runs that are saved in a Django project's table. See ``deferred.py``.

A row names its backend by a random id that is stored there, because different backends can have the same address. Only
a process that has never reached its backend names it by the address.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from tenure.core.backend import Backend
from tenure.jobs.storage import JobStorage
from tenure.runtime import logs
from tenure.runtime.env import boot_clock
from tenure.runtime.errors import CoordinationError
from tenure.runtime.masking import describe
from tenure.runtime.threads import DaemonThread, call_user_code

logger = logs.Logger(__name__)

NAMES_CHECK_S: Final = 60.0
RETRY_PAUSE_S: Final = 0.25
# A request that fails sooner than this was refused, as for a job that has used up its share of the backend.
UNANSWERED_AFTER_S: Final = 0.5
# Beyond this, a long outage leaves the runs to the workers alone.
KEPT_MAX_BYTES: Final = 10_000_000


class Errand(NamedTuple):
    """A request that is repeated in the background, and roughly how many bytes it keeps in memory."""

    attempt: Callable[[], None]
    size: int = 1000


class Courier:
    """Repeats failed requests on a thread, so that callers need not wait for a backend that does not answer.

    Attributes:
        backend_id: "" until the backend has been reached.
        is_in_outage: a request has failed, and none has been answered since.
    """

    def __init__(self) -> None:
        self.backend_id = ""
        self.is_in_outage = False
        self._introduced_at = -math.inf
        self._lock = threading.Lock()
        # The thread runs for as long as this has an entry.
        self._errands: deque[Errand] = deque()
        self._size = 0

    async def introduce(self, storage: JobStorage, address: str) -> None:
        """Learn the backend's id, and make sure that its workers take the rows with that id or this address.

        This is repeated, so that a backend which was wiped or replaced inherits the id that this process still uses.
        """
        if storage.monotonic() >= self._introduced_at + NAMES_CHECK_S:
            stored = await storage.record_address(address, storage.backend.loop.entropy(16).hex())
            id = self.backend_id or stored
            await storage.record_address(id)
            self.backend_id = id
            self._introduced_at = storage.monotonic()

    def note_failure(self, job: str, error: Exception, errand: Errand) -> None:
        if not self._errands:
            hint = "runs are saved in the table tenure_submission, and submitted once the backend takes them"
            logger.warning("job.submission_delayed name=%s error=%s hint=%s", job, describe(error), hint)
        self._introduced_at = -math.inf
        self.add(errand, begins_outage=True)

    def add(self, errand: Errand, *, begins_outage: bool = False) -> None:
        with self._lock:
            if not self._errands:
                DaemonThread("tenure courier", call_user_code, self._run).start()
            elif self._size + errand.size > KEPT_MAX_BYTES:
                return
            self._errands.append(errand)
            self._size += errand.size
            self.is_in_outage |= begins_outage

    def _run(self) -> None:
        while True:
            with self._lock:
                errand = self._errands[0]
            began = boot_clock()
            if not _is_settled(errand):
                self.is_in_outage = boot_clock() - began >= UNANSWERED_AFTER_S
                self._errands.rotate(-1)
                threading.Event().wait(RETRY_PAUSE_S)
                continue
            with self._lock:
                self.is_in_outage = False
                self._size -= self._errands.popleft().size
                if not self._errands:
                    return


def _is_settled(errand: Errand) -> bool:
    """Make an attempt, and return False if another may succeed. Workers report the rows of one that never can."""
    try:
        errand.attempt()
    except Exception as error:
        return not (isinstance(error, CoordinationError) and (error.retryable or error.applied == "unknown"))
    return True


_couriers: Final[WeakKeyDictionary[Backend, Courier]] = WeakKeyDictionary()


def courier_of(storage: JobStorage) -> Courier:
    return _couriers.get(storage.backend) or _couriers.setdefault(storage.backend, Courier())

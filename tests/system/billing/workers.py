"""Start and signal the worker processes of a test, and replace those that were stopped on purpose."""

from __future__ import annotations

import itertools
import math
import multiprocessing
import os
import random
import re
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing.process import BaseProcess
from pathlib import Path

from tests.system.billing.service import Payments
from tests.system.billing.shop import Shop

WORKERS = 3
# A worker counts as working if it has called the service this recently.
WORKING_S = 0.3
# tenure imports these when it connects, so let the fork server import them once for all workers.
BACKENDS = ("tenure.cluster.client.backend", "tenure.stores.backend", "tenure.stores.providers.postgresql")


@dataclass
class Worker:
    """A worker process. It is frozen or cut off until ``spared_until``, which is infinite once it is being stopped."""

    serial: int
    process: BaseProcess
    spared_until: float = 0.0

    @property
    def ending(self) -> bool:
        return self.spared_until == math.inf

    def peak_mib(self) -> int:
        """Return the most memory that the process has used, or 0 if it has exited."""
        with suppress(OSError):
            if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text()):
                return int(found[1]) // 1024
        return 0

    def send(self, number: int) -> None:
        assert self.process.pid is not None
        if self.process.exitcode is None:
            with suppress(ProcessLookupError):
                os.kill(self.process.pid, number)


class Workers:
    """All workers. ``current`` and ``releases`` are indexed by the worker's place, which its replacement inherits."""

    def __init__(self, shop: Shop, service: Payments, chance: random.Random, log: Path) -> None:
        self._shop, self._service, self._chance, self._log = shop, service, chance, log
        self._forks = multiprocessing.get_context("forkserver")
        self._forks.set_forkserver_preload([shop.program, *BACKENDS])
        self._serials = itertools.count(1)
        self._places: dict[int, int] = {}
        self.releases = [shop.release] * WORKERS
        self.current = [self._start(place) for place in range(WORKERS)]

    def _start(self, place: int) -> Worker:
        shop = replace(self._shop, release=self.releases[place], place=place, serial=next(self._serials))
        process = self._forks.Process(target=shop.work, args=(str(self._log),))
        process.start()
        self._places[shop.serial] = place
        return Worker(shop.serial, process)

    def charges(self) -> list[int]:
        """Return how many charges were made in each place."""
        charges = [0] * WORKERS
        for serial, place in self._places.items():
            charges[place] += self._service.charges_by_worker[serial]
        return charges

    def supervise(self, *, restart: bool = True) -> None:
        """Replace the workers that have exited. Abort the test if one exited unexpectedly."""
        for place, worker in enumerate(self.current):
            if (status := worker.process.exitcode) is not None:
                if not worker.ending:
                    raise SystemExit(f"a worker exited unexpectedly ({status}):\n{self._log.read_text()[-3000:]}")
                if restart:
                    self.current[place] = self._start(place)

    def strike(self, number: int, spared_s: float = math.inf) -> Worker | None:
        """Send a signal to a random busy worker and return it, or return None if no worker is busy."""
        now, called_at = time.monotonic(), self._service.called_at
        working = [
            each for each in self.current if now - called_at.get(each.serial, 0) < WORKING_S and each.spared_until < now
        ]
        if not working:
            return None
        victim = self._chance.choice(working)
        victim.send(number)
        victim.spared_until = now + spared_s
        return victim

    def deploy(self, place: int, release: int) -> None:
        """Ask a worker to stop. Its replacement runs ``release``."""
        self.releases[place] = release
        self.current[place].send(signal.SIGTERM)
        self.current[place].spared_until = math.inf

    def kill_all(self) -> None:
        for worker in self.current:
            worker.send(signal.SIGKILL)
            worker.spared_until = math.inf
        for worker in self.current:
            worker.process.join()

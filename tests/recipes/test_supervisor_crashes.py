"""What the health check says about a supervisor whose processes die without serving a key, in simulated time."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from functools import partial

import pytest

import tenure
from tests.electors.leadership.support_simulated import Service, problems_during
from tests.electors.leadership.support_simulated import service as service
from tests.simulation.jobs.processes import Process

pytestmark = pytest.mark.shows("T4")


class Host:
    """Runs one process with a supervisor at a time."""

    def __init__(self, service: Service, name: str, keys: list[str], listing_s: float = 2) -> None:
        self._service = service
        self._node_ids = (f"{name}:{pid}" for pid in itertools.count(1))
        self._keys = keys
        self._listing_s = listing_s
        # While this is set, listing the keys kills the process, and these are the delays of its restarts.
        self.restarts: Iterator[float] | None = None

    def start(self) -> None:
        self.process, coordinator = self._service.connect(next(self._node_ids))

        async def serve(key: str) -> None:
            pass

        self.supervisor = tenure.aio.Supervisor(coordinator, partial(self._list, self.process), serve, refresh=5)
        self.process.spawn(self.supervisor.run())

    async def _list(self, process: Process) -> list[str]:
        if self._listing_s:
            await asyncio.sleep(self._listing_s)
        if self.restarts is not None:
            self._service.timeline.at(next(self.restarts), self.start)
            process.kill()
            await asyncio.Event().wait()
        return self._keys

    def kill(self) -> None:
        self.process.kill()

    def close(self) -> None:
        self._service.complete(self.process.spawn(self.supervisor.close()))


def start_hosts(service: Service, count: int, keys: list[str]) -> list[Host]:
    hosts = [Host(service, f"web-{number}", keys) for number in range(count)]
    for host in hosts:
        host.start()
    service.wait(10)
    return hosts


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize(
    "delays", [[1], [5], [30], [10, 20, 40, 80, 160, 300]], ids=["1 s", "5 s", "30 s", "growing backoff"]
)
def test_a_listing_that_kills_its_process_is_a_problem_until_it_is_fixed(
    service: Service, delays: list[int], replicas: int
) -> None:
    hosts = start_hosts(service, replicas, ["acme", "globex"])
    for host in hosts:
        host.restarts = itertools.chain(delays, itertools.repeat(delays[-1]))
    service.wait(45)
    # A single green check would restart the delay of the alert.
    found = problems_during(service, sum(delays) + 130)
    assert "unserved" in found
    assert found <= {"unserved", "dead"}
    for host in hosts:
        host.restarts = None
    service.wait(delays[-1] + 5)
    assert problems_during(service, 30) == {""}


def test_a_listing_that_kills_only_one_replica_is_no_problem(service: Service) -> None:
    broken, _ = start_hosts(service, 2, ["acme", "globex"])
    broken.restarts = itertools.repeat(5)
    assert problems_during(service, 90) == {""}


@pytest.mark.parametrize("keys", [[], ["acme"]], ids=["no keys", "one key"])
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("end", [Host.kill, Host.close], ids=["killed", "closed"])
def test_replacing_processes_that_have_listed_their_keys_is_no_problem(
    service: Service, end: Callable[[Host], None], replicas: int, keys: list[str]
) -> None:
    for host in itertools.islice(itertools.cycle(start_hosts(service, replicas, keys)), 4):
        end(host)
        service.wait(1)
        host.start()
        assert problems_during(service, 40) == {""}


@pytest.mark.parametrize(("end", "after_s"), [(Host.close, 60), (Host.kill, 700)], ids=["closed", "killed"])
def test_an_earlier_death_does_not_count_against_a_slow_start(
    service: Service, end: Callable[[Host], None], after_s: int
) -> None:
    (host,) = start_hosts(service, 1, [])
    host.kill()
    host.start()
    service.wait(after_s)
    end(host)
    Host(service, "slow", [], listing_s=14).start()
    for _ in range(15):
        service.wait(1)
        assert not service.problems()


def test_a_new_supervisor_whose_listing_kills_its_process_at_once_is_a_problem(service: Service) -> None:
    host = Host(service, "web", ["acme"], listing_s=0)
    host.restarts = itertools.repeat(5)
    host.start()
    service.wait(45)
    assert problems_during(service, 130) == {"unserved"}

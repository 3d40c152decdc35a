"""Two regions with a round trip of 80 ms, and a partition between them.

The home region has the database, or two of the three Raft nodes. Each region has one worker process.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

import tenure
from bench.delay import delayed
from tenure.runtime.env import boot_clock
from tenure.stores import lookup
from tenure.stores.connect import prepare
from tests.cluster.faults.program_region import LEASE_S
from tests.cluster.faults.support_group import LinkedGroup, make_leader
from tests.stores.support_servers import Postgres
from tests.support import eventually
from tests.support.project_files import ROOT

pytestmark = [pytest.mark.timeout(600), pytest.mark.shows("I1", "I2", "I8", "A2")]

ROUND_TRIP_S = 0.08
WITHIN_S = 6 * LEASE_S
SHORT_RUNS = 10


@dataclass
class Period:
    """One lease as its holder saw it. All processes on a machine share the clock."""

    token: int
    asked: float
    first: float
    last: float


class Worker:
    def __init__(self, stack: ExitStack, url: str, region: str, directory: Path) -> None:
        self._log = directory / f"{region}.log"
        self._log.touch()
        command = [sys.executable, "-m", "tests.cluster.faults.program_region", url, region, str(self._log)]
        self.process = stack.enter_context(subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE))

    def connect(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()

    def periods(self, name: str) -> list[Period]:
        found: dict[int, Period] = {}
        for line in self._log.read_text().split("\n")[:-1]:
            logged, token, asked, at = line.split()
            if logged == name:
                found.setdefault(int(token), Period(int(token), float(asked), float(at), 0.0)).last = float(at)
        return list(found.values())

    def expect_short_runs(self, what: str) -> None:
        wanted = len(self.periods("short")) + SHORT_RUNS
        eventually(lambda: len(self.periods("short")) >= wanted, WITHIN_S, what)

    def expect_holding(self, name: str, at: float, what: str) -> None:
        eventually(lambda: any(period.last > at for period in self.periods(name)), WITHIN_S, what)


def check_regions(home: Worker, far: Worker, partitioned: Callable[[], AbstractContextManager[None]]) -> None:
    far.connect()
    far.expect_holding("leader", 0.0, "the far worker leads")
    home.connect()
    far.expect_holding("leader", boot_clock() + 1.5 * LEASE_S, "the far worker renews its lease")
    for worker in (home, far):
        worker.expect_short_runs("both regions take turns")
    assert (len(far.periods("leader")), len(far.periods("only-far")), home.periods("leader")) == (1, 1, [])
    assert min(period.first - period.asked for period in far.periods("short")) >= ROUND_TRIP_S

    with partitioned():
        cut_at = boot_clock()
        home.expect_holding("leader", cut_at, "the home worker takes over")
        home.expect_short_runs("the home region continues")
        home.expect_holding("only-home", cut_at + 1.5 * LEASE_S, "the home worker renews its lease")
        assert all(period.last < cut_at + LEASE_S for period in far.periods("only-far")), "the far worker has stopped"

    far.expect_holding("only-far", boot_clock(), "the far worker acquires its own name again")
    for worker in (home, far):
        worker.expect_short_runs("both regions take turns again")
    home.expect_holding("leader", boot_clock(), "the home worker still leads")
    assert (len(home.periods("leader")), len(home.periods("only-home")), len(far.periods("leader"))) == (1, 1, 1)

    for name in ("leader", "short", "only-far"):
        periods = sorted([*home.periods(name), *far.periods(name)], key=lambda period: period.first)
        for earlier, later in itertools.pairwise(periods):
            assert earlier.last < later.first, f"two holders of {name}"
            assert earlier.token < later.token, f"the tokens of {name} do not increase"


@pytest.mark.campaign
def test_postgresql_in_two_regions(tmp_path: Path) -> None:
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres().running())
        prepare(lookup.find(postgres.url), WITHIN_S)
        address = f"127.0.0.1:{postgres.port}"
        proxy = stack.enter_context(delayed(address, ROUND_TRIP_S))
        home = Worker(stack, postgres.url, "home", tmp_path)
        far = Worker(stack, postgres.url.replace(address, proxy.address), "far", tmp_path)
        check_regions(home, far, proxy.partitioned)


@pytest.mark.parametrize("leader_region", [pytest.param("home", marks=pytest.mark.campaign), "far"])
def test_raft_in_two_regions(tmp_path: Path, leader_region: str) -> None:
    with LinkedGroup(tmp_path, options=("--durability", "process")) as group, ExitStack() as stack:
        links = group.links
        leader, follower, other = (node.address for node in (group.leader(), *group.followers()))
        far_node, home_node = (leader, follower) if leader_region == "far" else (follower, leader)
        home, far = (Worker(stack, group.endpoints, region, tmp_path) for region in ("home", "far"))
        links.clients.update({home.process.pid: "home", far.process.pid: "far"})
        crossings = list(itertools.product(("home", home_node, other), ("far", far_node)))

        def delay() -> None:
            for near, distant in crossings:
                links.delay(near, distant, ROUND_TRIP_S / 2)
                links.delay(distant, near, ROUND_TRIP_S / 2)

        @contextmanager
        def partitioned() -> Iterator[None]:
            make_leader(group.endpoints, leader)
            for near, distant in crossings:
                links.part(near, distant)
            yield
            links.heal()
            delay()

        delay()
        check_regions(home, far, partitioned)
        with tenure.connect(group.endpoints, role="admin") as operator:
            eventually(
                lambda: all(each.connected for each in operator.members.list()), WITHIN_S, "the far node is back"
            )

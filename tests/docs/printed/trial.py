"""Injects one fault into the replicas of a program, and judges them by the record of their work."""

from __future__ import annotations

import itertools
import signal
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timedelta, timezone

from tests.docs.printed.programs import Program, declarations
from tests.docs.printed.world import CHECK_S, WORK_S, Round, World

SPRING = datetime(2027, 3, 28, 1, tzinfo=timezone.utc)
AUTUMN = datetime(2027, 10, 31, 1, tzinfo=timezone.utc)
HOUR_S = 3600
# Longer than any printed lease.
TAKEOVER_S = 90
LATE_AFTER_S = 600


class Trial:
    """Each public method injects a fault, and checks that the work goes on or that the health check says otherwise."""

    def __init__(self, world: World, program: Program, interval_s: int) -> None:
        self.world, self.program, self.interval_s = world, program, interval_s

    def no_fault(self) -> None:
        self._expect_success(self.start().lease)
        self.world.run(2 * CHECK_S)
        assert not any(self.world.checks), "a false alarm"

    def freeze_in_sleep(self) -> None:
        current = self.start()
        self.world.run(WORK_S + 0.5)
        self._freeze(current)

    def freeze_in_work(self) -> None:
        self._freeze(self.start())

    def kill(self) -> None:
        current = self.start()
        self.world.kill(current.process)
        self._expect_success(current.lease)

    def sigterm(self) -> None:
        current = self.start()
        self.world.signal(current.process, signal.SIGTERM)
        assert self.world.run(5, lambda: current.process.state == "exited"), "the process does not exit"
        assert current.succeeded, "the round was cut short"
        self._expect_success(current.lease)

    def one_raises(self) -> None:
        current = self.start()
        current.process.behavior = "raises"
        self._expect_success(current.lease)

    def one_returns(self) -> None:
        current = self.start()
        current.process.behavior = "returns"
        for _ in range(2):
            self._expect_success(current.lease)

    def all_raise(self) -> None:
        current, world = self.start(), self.world
        world.set_behavior("raises")
        assert world.run(3 * self.interval_s + TAKEOVER_S, self._is_failing), "the failures are not reported"
        assert not world.run(self.interval_s + 45, lambda: not self._is_failing()), "it recovers without a success"
        world.set_behavior("works")
        self._expect_success(current.lease)

    def hangs(self) -> None:
        world = self.world
        self.start()
        world.set_behavior("hangs")
        current = self.next_round()
        world.set_behavior("works")
        if self.program.kind == "lock":
            # Nothing watches a lock. It only has to keep the others out.
            world.run(TAKEOVER_S)
        elif any(each.arg == "timeout" for each in declarations()[self.program.name].call.keywords):
            current.is_abandoned = True
            self._expect_success(current.lease, LATE_AFTER_S)
        else:
            assert world.run(LATE_AFTER_S + TAKEOVER_S, lambda: world.checks[-1]), "the hang is not reported"

    def spring(self) -> None:
        self._change_clocks(SPRING)

    def autumn(self) -> None:
        self._change_clocks(AUTUMN)

    def _launch(self, at: datetime) -> None:
        self.world.start([self.program.source(self.interval_s)] * self.program.replicas, at)

    def start(self) -> Round:
        """Start the replicas, and return a round that has just begun."""
        self._launch(datetime(2027, 1, 14, 9, 59, 50, tzinfo=timezone.utc))
        if self.interval_s == 1:
            # Let the replicas share out the work first.
            self.world.run(5)
        return self.next_round()

    def next_round(self) -> Round:
        rounds, before = self.world.rounds, len(self.world.rounds)
        assert self.world.run(self.interval_s + TAKEOVER_S, lambda: rounds[before:]), "no round begins"
        return rounds[before]

    def _expect_success(self, lease: str, delay_s: float = TAKEOVER_S) -> None:
        rounds, before = self.world.rounds, len(self.world.rounds)

        def is_done() -> bool:
            served = {each.lease for each in rounds[before:] if each.succeeded}
            # Any slot of a ``Limit`` will do.
            return bool(served) if self.program.kind == "lock" else lease in served

        assert self.world.run(2 * self.interval_s + delay_s, is_done), "the work is no longer done"

    def _is_failing(self) -> bool:
        return any(kind in self.program.problems for kind in self.world.checks[-1])

    def _freeze(self, current: Round) -> None:
        self.world.freeze(current.process)
        self._expect_success(current.lease)
        self.world.run(self.interval_s)
        current.process.state = "running"
        self._expect_success(current.lease)
        self.world.run(5)

    def _change_clocks(self, change: datetime) -> None:
        if self.program.kind == "cron":
            self._run_three_nights(change)
            return
        self._launch(change - timedelta(seconds=self.interval_s + 10))
        for period in range(3):
            self.world.now = period * self.interval_s
            self.world.run(30)
        rounds = self.world.rounds
        assert [each.began // self.interval_s for each in rounds] == [0, 1, 2]
        periods = [[time.timestamp() for time in each.dates if isinstance(time, datetime)] for each in rounds]
        for earlier, later in itertools.pairwise(filter(None, periods)):
            assert earlier[1] == later[0], "a period is lost or repeated"

    def _run_three_nights(self, change: datetime) -> None:
        self._launch(change - timedelta(hours=25, seconds=10))
        for night, hour in itertools.product(range(3), range(3)):
            # Skip to the hours at which a printed schedule can be due.
            self.world.now = (24 * night + hour) * HOUR_S
            self.world.run(30)
        rounds = self.world.rounds
        assert len({each.began // HOUR_S for each in rounds}) == 3, "it does not run once a night"
        nights = Counter(each.began // (24 * HOUR_S) for each in rounds if each.succeeded)
        assert nights[0] == nights[1] == nights[2] > 0
        for earlier, later in itertools.pairwise(day for each in rounds for day in each.dates):
            assert later - earlier == timedelta(days=1), "a day is lost or repeated"


Fault = Callable[[Trial], None]


def check_rounds(world: World) -> None:
    latest: dict[str, Round] = {}
    for each in world.rounds:
        assert each.token, "a round began without a lease"
        if previous := latest.get(each.lease):
            assert each.token >= previous.token, "a round began after the successor's first"
            assert previous.is_abandoned or previous.ended <= each.began, "two rounds ran at once"
        latest[each.lease] = each

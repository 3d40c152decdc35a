"""Runs every leader, supervisor, schedule and lock that we print under faults, and judges it by its work's record."""

from __future__ import annotations

import itertools
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.docs.printed.programs import Program, declarations
from tests.docs.printed.world import CHECK_S, WORK_S, Round, World
from tests.support.project_files import ROOT

PROGRAMS = [
    Program("README.md:consume", "Path().glob"),
    Program("deploy/embedded/app.py:consume", "shop.consume_batch"),
    Program("deploy/embedded/app.py:send_mail", "shop.send_mail", replicas=3),
    Program("deploy/embedded/app.py:aggregate", "shop.aggregate"),
    Program("deploy/embedded/app.py:refresh_prices", "shop.refresh_prices"),
    Program("deploy/embedded/app.py:lock", "shop.restock", request="post(app, restock)"),
    Program("docs/daemon.md:consume", "consume_batch"),
    Program("docs/daemon.md:consume-asyncio", "consume_batch"),
    Program("docs/examples/chat_notification.py:watch", "post"),
    Program("docs/examples/customer_schedules.py:submit_due_reports", "now"),
    Program("docs/examples/nightly_command.py:backup", "run_command"),
    Program("docs/examples/tenant_aggregator.py:leader", "sql", {"tenants": "lambda: ['acme', 'globex']"}),
    Program("docs/examples/webhook_poller.py:poll", "deliver.submit"),
    Program("docs/existing-application.md:poll", "poll_feeds"),
    Program("docs/existing-application.md:notify", "send_webhooks"),
    Program("docs/existing-application.md:startup", "init_db"),
    Program("docs/integrations/django.md:reorder", "send_mail", child="order_stock"),
    Program("docs/integrations/django.md:expire_carts", "print"),
    Program("docs/integrations/django.md:refresh_prices", "print"),
    Program("docs/integrations/django.md:view", "stock.save", request="restock(None, 1)"),
    Program("docs/integrations/fastapi.md:send_statements", "smtp.sendmail", child="send_statement"),
    Program("docs/integrations/fastapi.md:clean_up", "print"),
    Program("docs/integrations/fastapi.md:refresh_prices", "print"),
    Program("docs/integrations/fastapi.md:lock", "session.commit", request="post(app, restock)"),
    Program("docs/integrations/flask.md:clean_up", "print"),
    Program("docs/integrations/flask.md:refresh_prices", "print"),
    Program("docs/integrations/others.md:refresh_prices", "send"),
    Program("docs/jobs/billing.md:billing", "charge", {"unpaid": "lambda: [1]"}, child="bill"),
    Program("docs/jobs/every-customer.md:reports", "smtp.send_message", child="report"),
    Program("docs/jobs/schedules.md:report", "write_report"),
    Program("docs/jobs/schedules.md:notify", "send_webhooks"),
    Program("docs/ko.md:consume", "Path().glob"),
    Program("docs/leader.md:consume", "consume_batch"),
    Program("docs/leader.md:consume-endless", "consume_batch"),
    Program("docs/leader.md:consume-ranked", "consume_batch"),
    Program("docs/locks.md:lock", "print"),
    Program("docs/locks.md:methods", "print"),
    Program("docs/locks.md:asyncio", "print"),
    Program("docs/locks.md:limit", "print"),
    Program("docs/setups.md:clean_up", "print"),
    Program("docs/supervisor.md:supervisor", "served.put"),
    Program("docs/supervisor.md:shards", "shop.aggregate", {"SHARDS": "2"}),
    Program("docs/tutorial.md:consume", "print"),
    Program("docs/tutorial.md:shipping", "shop.ship", child="deliver"),
]
LEFT_OUT = {
    "docs/daemon.md:consume-own-loop": "its work is in the reader's daemon, which test_daemon.py supplies",
    "docs/electors.md:latch": "it has only callbacks, and no work",
    "docs/jobs/billing.md:jobs": "it limits the rate of billing, which is among the programs",
    "docs/jobs/rate-limits.md:addresses": "it limits a rate, which test_rate_limits.py checks",
    "docs/testing-your-code.md:test_feeds": "it is a test",
}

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
        self._expect_success(self._start().lease)
        self.world.run(2 * CHECK_S)
        assert not any(self.world.checks), "a false alarm"

    def freeze_in_sleep(self) -> None:
        current = self._start()
        self.world.run(WORK_S + 0.5)
        self._freeze(current)

    def freeze_in_work(self) -> None:
        self._freeze(self._start())

    def kill(self) -> None:
        current = self._start()
        self.world.kill(current.process)
        self._expect_success(current.lease)

    def sigterm(self) -> None:
        current = self._start()
        self.world.signal(current.process, signal.SIGTERM)
        assert self.world.run(5, lambda: current.process.state == "exited"), "the process does not exit"
        assert current.succeeded, "the round was cut short"
        self._expect_success(current.lease)

    def one_raises(self) -> None:
        current = self._start()
        current.process.behavior = "raises"
        self._expect_success(current.lease)

    def one_returns(self) -> None:
        current = self._start()
        current.process.behavior = "returns"
        for _ in range(2):
            self._expect_success(current.lease)

    def all_raise(self) -> None:
        current, world = self._start(), self.world
        world.set_behavior("raises")
        assert world.run(3 * self.interval_s + TAKEOVER_S, self._is_failing), "the failures are not reported"
        assert not world.run(self.interval_s + 45, lambda: not self._is_failing()), "it recovers without a success"
        world.set_behavior("works")
        self._expect_success(current.lease)

    def hangs(self) -> None:
        world = self.world
        self._start()
        world.set_behavior("hangs")
        current = self._next_round()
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

    def _start(self) -> Round:
        """Start the replicas, and return a round that has just begun."""
        self._launch(datetime(2027, 1, 14, 9, 59, 50, tzinfo=timezone.utc))
        if self.interval_s == 1:
            # Let the replicas share out the work first.
            self.world.run(5)
        return self._next_round()

    def _next_round(self) -> Round:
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
        return bool({"failing", "failed"} & set(self.world.checks[-1]))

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
ANY_WORK = [Trial.no_fault, Trial.freeze_in_sleep, Trial.freeze_in_work, Trial.kill, Trial.hangs]
CLOCK_CHANGES = [Trial.spring, Trial.autumn]
FAULTS = {
    "leader": [*ANY_WORK, Trial.sigterm, Trial.all_raise, Trial.one_raises, Trial.one_returns],
    "every": [*ANY_WORK, Trial.sigterm, Trial.all_raise, *CLOCK_CHANGES],
    "cron": CLOCK_CHANGES,
    "lock": [*ANY_WORK, Trial.one_raises],
}
# The full tier tries every fault on these programs.
MAIN_PROGRAMS = ("README.md:consume", "docs/leader.md:consume-endless")
# A simulated hour takes about a minute, so only a blocking and an asyncio poller wait through one.
HOURLY_PROGRAMS = ("README.md:consume", "docs/integrations/fastapi.md:refresh_prices")
# Under the other faults, the interval is a second.
INTERVALS_S = {
    Trial.freeze_in_sleep: (1, 300),
    Trial.all_raise: (1, 300),
    Trial.spring: (60, HOUR_S),
    Trial.autumn: (60, HOUR_S),
}
# These faults have found bugs, so the full tier tries them on every program, at the shortest interval.
SCENARIOS = {Trial.freeze_in_sleep: "P1", Trial.one_returns: "P2", Trial.all_raise: "P3", Trial.autumn: "P8"}


def cases() -> Iterator[object]:
    for program in PROGRAMS:
        if program.name not in declarations():
            continue
        is_main = program.name in MAIN_PROGRAMS
        for fault in FAULTS[program.kind]:
            intervals_s = list(INTERVALS_S.get(fault, (1,)))
            if program.name in HOURLY_PROGRAMS and fault in (Trial.no_fault, Trial.all_raise):
                intervals_s.append(HOUR_S)
            for interval_s in intervals_s if program.has_interval else (1,):
                marks = [pytest.mark.shows(SCENARIOS[fault])] if fault in SCENARIOS else []
                if interval_s > 60 or not (is_main or fault in SCENARIOS):
                    marks.append(pytest.mark.campaign)
                if interval_s == HOUR_S:
                    marks.append(pytest.mark.timeout(900))
                name = f"{program.name}-{fault.__name__}-{interval_s}s"
                yield pytest.param(program, fault, interval_s, id=name, marks=marks)


@pytest.fixture(scope="module")
def forker() -> Iterator[socket.socket]:
    for module in ("django", "fastapi", "flask", "httpx"):
        pytest.importorskip(module)
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "tests.docs.printed"]
    with subprocess.Popen(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, cwd=ROOT, env=environ({})), ours:
        theirs.close()
        yield ours


@pytest.fixture
def world(forker: socket.socket, tmp_path: Path) -> Iterator[World]:
    with closing(World(forker, tmp_path)) as world:
        yield world
    sys.stdout.write((tmp_path / "log").read_text()[-5000:])


def test_no_printed_program_is_left_out() -> None:
    assert set(declarations()) == {program.name for program in PROGRAMS} | set(LEFT_OUT)


def test_every_endless_leader_sends_heartbeats() -> None:
    leaders = [program.source(1) for program in PROGRAMS if program.kind == "leader"]
    assert not [source for source in leaders if "pause=1" not in source and "heartbeat()" not in source]


@pytest.mark.parametrize(("program", "fault", "interval_s"), list(cases()))
def test_printed_program(world: World, program: Program, fault: Fault, interval_s: int) -> None:
    fault(Trial(world, program, interval_s))

    latest: dict[str, Round] = {}
    for each in world.rounds:
        assert each.token, "a round began without a lease"
        if previous := latest.get(each.lease):
            assert each.token >= previous.token, "a round began after the successor's first"
            assert previous.is_abandoned or previous.ended <= each.began, "two rounds ran at once"
        latest[each.lease] = each

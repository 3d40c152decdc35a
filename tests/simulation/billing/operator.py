"""An operator who uses only the public API, and does only what the health check and the documentation say."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from datetime import date, datetime
from functools import partial
from typing import TYPE_CHECKING

import tenure
from tenure.jobs import RunState
from tests.simulation.billing.shop import HOUR, moment

if TYPE_CHECKING:
    from tests.simulation.billing.world import World

Command = Callable[[], Awaitable[object]]


class Operator:
    def __init__(self, world: World) -> None:
        self._world = world
        self._shop = world.shop
        self._judge = world.judge
        self._jobs = world.coordinator.jobs
        self._name = world.program.parent
        self._child = world.program.child
        self._selects_unpaid = not world.program.mails
        self._given: list[tuple[float, Command]] = []
        self._to_repeat: list[Command] = []
        self._started_by_hand_at = 0.0
        self._dismissed: set[datetime] = set()
        self._restored_to: float | None = None

    async def give(self, command: Command) -> None:
        """Give a command, and remember it in case a failover loses it."""
        await self._world.patiently(command)
        self._given.append((self._world.timeline.now, command))
        self._commanded()

    def _commanded(self) -> None:
        self._judge.commanded_at = self._world.timeline.now
        self._world.worker.wake()

    def failed_over(self, restored_to: float) -> None:
        self._restored_to = min(restored_to, self._restored_to or restored_to)
        self._to_repeat += [command for at, command in self._given if at >= restored_to]
        if self._started_by_hand_at >= restored_to and not self._world.program.whole_life:
            # docs/runbook/failover.md: a lost run that was started by hand leaves no trace, nor do its children.
            for invoice in self._shop.invoices.values():
                if invoice.charged_at >= restored_to:
                    invoice.may_repeat = True

    async def respond(self, kinds: Collection[str]) -> None:
        remedies = {
            "incident": self._answer_incident,
            "failed": self._retry_failed,
            "in_doubt": self._resolve_doubts,
            "skipped": self._handle_skipped,
        }
        for kind, remedy in remedies.items():
            if kind in kinds:
                self._shop.note(f"operator handles {kind}")
                await self._world.patiently(remedy)
                self._commanded()

    # docs/runbook/failover.md

    async def _answer_incident(self) -> None:
        if (incident := await self._jobs.incident()) is not None:
            assert self._restored_to is not None
            await self._jobs.answer_incident("restored", restored_to=moment(self._restored_to), id=incident.id)
        while self._to_repeat:
            await self.give(self._to_repeat.pop(0))

    # docs/jobs/steps.md

    async def _retry_failed(self) -> None:
        if self._shop.conditions["service down"] or self._shop.conditions["database down"]:
            return
        for name in (self._name, self._child):
            for run in await self._jobs.runs(name, state="failed"):
                await self._jobs.retry(name, run.id)

    async def _resolve_doubts(self) -> None:
        for run in await self._jobs.runs(self._child, state="in_doubt"):
            assert run.doubt is not None
            done = self._took_effect(run)
            await self._jobs.resolve(self._child, run.id, done=done, result=None, token=run.doubt.token)

    def _took_effect(self, run: RunState) -> bool:
        assert run.doubt is not None
        if self._selects_unpaid:
            return any(each.payment == run.doubt.key for each in self._shop.invoices.values())
        day, customer = run.id.split(":")
        return self._shop.invoices[date.fromisoformat(day), int(customer)].payment is not None

    # docs/jobs/schedules.md

    async def _handle_skipped(self) -> None:
        ranges = (await self._jobs.state(self._name)).skipped
        new = (due for due in map(moment, self._judge.times) if due not in self._dismissed)
        times = chosen = [due for due in new if any(each.first <= due <= each.last for each in ranges)]
        if self._selects_unpaid:
            chosen = self._world.random.sample(times, min(len(times), self._world.random.randrange(3)))
            if not chosen:
                self._judge.wait_for_next_time()
        for due in chosen:
            await self.give(partial(self._backfill, due))
        await self._jobs.dismiss_skipped(self._name)
        self._dismissed.update(times)

    async def _backfill(self, due: datetime) -> None:
        try:
            await self._jobs.run_now(self._name, due)
            self._shop.note("backfill", due)
            self._started_by_hand_at = self._world.timeline.now
        except tenure.UsageError as refusal:
            self._refused(refusal, due.date())

    async def run_now(self) -> None:
        await self._jobs.run_now(self._name)
        self._started_by_hand_at = self._world.timeline.now

    def _refused(self, refusal: tenure.UsageError, day: date) -> None:
        self._shop.note("refused", refusal)
        if self._selects_unpaid:
            self._judge.wait_for_next_time()
        else:
            self._judge.by_hand.add(day)

    def tidy_up(self) -> None:
        """While the health check is green, send the mails of past days that tenure has refused to send."""
        now = self._world.timeline.now
        if not self._judge.causes and now > self._judge.commanded_at + HOUR:
            self._restored_to = None
            days = {day for day in self._judge.by_hand if day < moment(now).date()}
            self._judge.by_hand -= days
            for invoice in self._shop.outstanding() if days else ():
                if invoice.id[0] in days:
                    self._shop.note("sent by hand")
                    self._shop.charge(invoice, "by hand")

    async def pause_or_resume(self) -> None:
        if self._shop.conditions["pause"]:
            name = self._world.random.choice((self._name, self._child))
            if name != self._name:
                self._world.judge.disturbed("only the child paused")
            await self._jobs.pause(name)
        else:
            await self._jobs.resume(self._name)
            await self._jobs.resume(self._child)

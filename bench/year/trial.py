"""One run of the year: the customers' orders, the check after each event, and the final count."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count, pairwise

import tenure
from bench.report import print_line
from bench.year.application import POSTS
from bench.year.datacenter import Datacenter, Halted, Machine
from bench.year.deployment import Deployment, repeating
from bench.year.shop import Shop

ORDER_INTERVAL_S = 0.2


@dataclass(frozen=True)
class Period:
    event: str
    began: float
    ended: float


class Trial(Deployment):
    """A deployment of the shop, with customers.

    Attributes:
        accepted: the orders that a replica has confirmed.
        periods: the events so far.
    """

    def __init__(self, center: Datacenter, shop: Shop) -> None:
        super().__init__(center, shop)
        self.shop = shop
        self.accepted: list[int] = []
        self.periods: list[Period] = []
        self._cluster_ids: set[str] = set()

    @contextmanager
    def customers(self) -> Iterator[None]:
        """Keep sending orders to the serving replicas in turn, as a load balancer would."""
        numbers = count(1)

        def order() -> None:
            number, serving = next(numbers), self.serving
            if serving and self.shop.order(serving[number % len(serving)], number):
                self.accepted.append(number)

        with repeating(order, ORDER_INTERVAL_S):
            yield

    def await_workers(self, machine: Machine, starts: int) -> None:
        self.center.wait(
            lambda: self.shop.ledger.read().starts[machine.name] >= starts, f"the workers of {machine.name} start"
        )

    def live_through(self, name: str, event: Callable[[Trial], object]) -> Period:
        """Cause the event, and wait until everything works again. Raises Halted if it does not."""
        began = time.monotonic()
        try:
            event(self)
            self.settle()
            self._await_work()
            self._cluster_ids |= self.shop.cluster_ids(self)
            if len(self._cluster_ids) > 1:
                raise Halted(f"there has been more than one group: {', '.join(self._cluster_ids)}")
        finally:
            self.periods.append(Period(name, began, time.monotonic()))
        return self.periods[-1]

    def _await_work(self) -> None:
        since, earlier, ledger = time.monotonic(), len(self.accepted), self.shop.ledger
        self.center.wait(
            lambda: all(ledger.read().held_since(post, since) for post in POSTS),
            "the latch, the leader group and the supervisor have all their leaders",
        )
        self.center.wait(
            lambda: any(order in ledger.read().keys["shipped"] for order in self.accepted[earlier:]),
            "a new order is shipped",
        )

    def await_last_runs(self) -> None:
        jobs, left = self.shop.client.jobs, list[object]()

        def finished() -> bool:
            with suppress(tenure.Unavailable):
                left[:] = [*jobs.problems(), *jobs.runs("orders")]
                return not left
            return False

        try:
            self.center.wait(finished, "all runs have finished and no problem is left")
        finally:
            for each in left[:10]:
                print_line(f"left: {each}", sys.stderr)

    def evaluate(self) -> tuple[dict[str, int], dict[str, list[str]]]:
        """Return the figures, and the violations of each promise."""
        ledger = self.shop.ledger.read()
        figures = {
            "events": len(self.periods),
            "machines": len(self.center.machines),
            "machines that voted": sum(any(self.votes(machine)) for machine in self.center.machines),
            "terms of leaders": sum(len(terms) for terms in ledger.terms.values()),
            "locks granted": len(self.grants),
            "orders accepted": len(self.accepted),
        }
        return figures, ledger.harm(self.accepted, [token for _, token in self.grants])

    def votes(self, machine: Machine) -> Iterator[tuple[float, float, bool]]:
        """Yield the intervals in which the machine was seen voting, and whether it was the Raft leader."""
        for (at, view), (until, _) in pairwise(self.views):
            if view and machine.address in view.voters - view.missing and machine.was_on(at):
                yield at, until, view.leader == machine.address

"""One run on one backend: the application's processes, the backend-independent faults, and the final count."""

from __future__ import annotations

import argparse
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import tenure
from tenure.jobs import RunState
from tenure.types import Problem
from tests.system.billing.books import count
from tests.system.billing.service import Payments
from tests.system.billing.workers import WORKERS, Workers
from tests.system.unattended.application import INVOICES, INVOICES_EVERY_S, ORDERS, NightlyShop
from tests.system.unattended.submitter import Submitter

# An outage of the service lasts at least until this many calls have failed.
DROPPED_CALLS = 10
# After the first invoice has failed, the outage also lasts for this many intervals of the job that finds them.
OUTAGE_INTERVALS = 3
INVOICES_PER_FAULT = 5
JOBS = ("nightly", "orders", "invoices")


class Halted(Exception):
    """The work has stalled. The message says what the test was waiting for."""


class Trial:
    """One run of the test. It never acts as an operator, and only submits orders and reads the final state."""

    def __init__(self, options: argparse.Namespace, shop: NightlyShop, service: Payments, log: Path) -> None:
        self.options, self.shop, self.service = options, shop, service
        self.workers = Workers(shop, service, random.Random(options.seed), log)
        self.submitter = Submitter(shop, service, options.rate)
        self.submitter.start()
        self._last_night: int | None = None

    def close(self) -> None:
        self.workers.kill_all()
        self.submitter.stop()

    def wait(self, condition: Callable[[], object], what: str, poll_s: float = 0.02) -> None:
        """Keep replacing exited workers until the condition holds. Raises Halted after ``--patience`` seconds."""
        deadline = time.monotonic() + self.options.patience
        while not condition():
            if time.monotonic() > deadline:
                raise Halted(f"timed out after {self.options.patience} s waiting until {what}")
            self.workers.supervise()
            time.sleep(poll_s)

    def let_pass(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self.workers.supervise()
            time.sleep(0.02)

    def await_new_order(self) -> None:
        """Wait until an order submitted after this call has been charged."""
        order = self.submitter.newest + 2
        order += self.submitter.rolls_back(order)
        self.wait(lambda: order in self.service.charges, "a new order is charged")

    def await_night(self) -> None:
        self.wait(self._nights, "the first night is billed")

    def issue_invoices(self) -> None:
        self.shop.invoices.issue(INVOICES_PER_FAULT)

    # Faults.

    def kill_workers(self) -> None:
        for _ in range(self.options.kills):
            self.wait(lambda: self.workers.strike(signal.SIGKILL), "a worker calls the service")
            self.await_new_order()

    def deploy(self) -> None:
        """Replace the workers one after the other with a higher version."""
        release = max(self.workers.releases) + 1
        for place in range(WORKERS):
            self._replace_worker(place, release)

    def _replace_worker(self, place: int, release: int) -> None:
        self.workers.deploy(place, release)
        self.wait(lambda: not self.workers.current[place].ending, "a worker stops after SIGTERM")
        self.await_new_order()

    def interrupt_service(self) -> None:
        """Drop all calls for so long that later runs find the same invoices still unpaid."""
        service, before = self.service, len(self.service.dropped)
        service.down = True
        self.issue_invoices()
        self.wait(lambda: len(service.dropped) >= before + DROPPED_CALLS, "the workers call the service")
        self.wait(lambda: INVOICES in service.dropped[before:], "the charge of an invoice fails")
        self.let_pass(max(self.options.outage, OUTAGE_INTERVALS * INVOICES_EVERY_S))
        service.down = False

    def limit_rate(self) -> None:
        """Respond with HTTP 429, at least until a call from each job has been rejected."""
        service, before = self.service, len(self.service.refused)
        service.limiting = True
        self.issue_invoices()
        self.wait(lambda: set(map(_job_of, service.refused[before:])) == set(JOBS), "all jobs are refused")
        self.let_pass(self.options.outage)
        service.limiting = False

    def hang_calls(self) -> None:
        """Make one charge of each job hang until it has been retried, and then let the original call through too."""
        service = self.service
        service.hang_ends.clear()
        for job in JOBS:
            service.hangs_next = partial(_belongs_to, job)
            self.issue_invoices()
            self.wait(lambda: service.hangs_next is None, "a call hangs")
        self.wait(lambda: all(each in service.charges for each in service.hung), "the calls that hang are repeated")
        service.hang_ends.set()

    @contextmanager
    def application_down(self) -> Iterator[None]:
        """Stop all workers and the submitter, so that no process remembers what the store had confirmed before."""
        self.submitter.stop()
        self.workers.kill_all()
        yield
        self.submitter.start()

    # Finishing and checking the run.

    def drain(self) -> None:
        """Stop taking orders, and wait until all work up to the current night is done or in doubt."""
        self.submitter.taking_orders = False
        self._last_night = self.shop.night_at(time.time())
        while missing := len(self._owed() - set(self.service.charges)):
            self.wait(lambda: len(self._owed() - set(self.service.charges)) < missing, "the backlog shrinks", 0.1)
        self.wait(lambda: self.submitter.idle, "all orders are submitted")
        with tenure.connect(self.shop.connect) as coordinator:

            def collected() -> bool:
                # A retry that is still open could charge a paid invoice again.
                with suppress(tenure.Unavailable):
                    return not self.shop.invoices.unpaid() and not any(coordinator.jobs.runs("invoices"))
                return False

            def settled() -> bool:
                with suppress(tenure.Unavailable):
                    return not any(self._unexpected(coordinator))
                return False

            self.wait(collected, "all invoices are paid and their runs have finished", 0.2)
            self.wait(settled, "all orders have finished and no problem is left", 0.2)

    def _nights(self) -> list[int]:
        return sorted(set(self.service.last_caller) - {ORDERS, INVOICES})

    def _orders(self, *, rolled_back: bool = False) -> list[int]:
        submitter = self.submitter
        return [order for order in range(1, submitter.newest + 1) if submitter.rolls_back(order) == rolled_back]

    def _invoice_accounts(self) -> list[int]:
        return [-invoice for invoice in self.shop.invoices.issued()]

    def _owed(self) -> set[int]:
        """Return all expected charges: every order and invoice, and every customer for each night since the first."""
        billed = self._nights()
        nights = range(billed[0], (self._last_night or self.shop.night_at(time.time())) + 1) if billed else ()
        accounts = (account for night in nights for account in self.shop.accounts(night))
        return {*self._orders(), *self._invoice_accounts(), *accounts}

    def _unexpected(self, coordinator: tenure.Coordinator) -> tuple[list[Problem], list[RunState]]:
        """The problems and the open orders, apart from receipts whose call was interrupted."""
        jobs = coordinator.jobs
        problems = [problem for problem in jobs.problems() if problem.area == "job" and problem.id != "orders:in_doubt"]
        return problems, [run for run in jobs.runs("orders") if not _is_interrupted_receipt(run)]

    def evaluate(self) -> tuple[dict[str, int], list[str]]:
        """Return the figures and a list of failures."""
        with tenure.connect(self.shop.connect) as coordinator:
            problems, runs = self._unexpected(coordinator)
            doubts = [run for run in coordinator.jobs.runs("orders") if _is_interrupted_receipt(run)]
        charges, receipts = dict(self.service.charges), dict(self.service.receipts)
        charged = count(self._owed(), charges, charges, ())
        invoices = self._invoice_accounts()
        listed = {int(run.id.removeprefix("order-")) for run in doubts}
        sent = count(() if self.shop.billing_only else self._orders(), receipts, receipts, listed)
        harm = {
            "charged twice": charged.twice,
            "extra charges of invoices": sum(max(0, charges.get(each, 0) - 1) for each in invoices),
            "charges lost": charged.lost,
            "rolled-back orders charged": sum(order in charges for order in self._orders(rolled_back=True)),
            "receipts sent twice": sent.twice,
            "receipts lost": sent.lost,
            "orders left open": len(runs),
            "problems": len(problems),
        }
        figures = {
            "orders": len(self._orders()),
            "orders rolled back": len(self._orders(rolled_back=True)),
            "nights": len(self._nights()),
            "invoices": len(invoices),
            "charged once": charged.once,
            "retries deduplicated by key": self.service.repeats,
            "calls that hung": len(self.service.hung),
            "calls refused with HTTP 429": len(self.service.refused),
            "receipts sent once": sent.once,
            "receipts in doubt": sent.in_doubt,
        }
        wrong = [f"{name}: {number}" for name, number in harm.items() if number]
        wrong += [f"{problem.id}: {problem.message}" for problem in problems] + [str(run) for run in runs[:5]]
        if lost := sorted(self._owed() - set(charges)):
            wrong.append(f"never charged: {lost[:10]}")
        return figures | harm, wrong


def _job_of(tenant: int) -> str:
    return {ORDERS: "orders", INVOICES: "invoices"}.get(tenant, "nightly")


def _belongs_to(job: str, tenant: int) -> bool:
    return _job_of(tenant) == job


def _is_interrupted_receipt(run: RunState) -> bool:
    """Return whether a receipt call was interrupted. Without a node id, the doubt is a false alarm of lost writes."""
    return run.state == "in_doubt" and run.doubt is not None and run.doubt.step == "receipt" and bool(run.doubt.node_id)

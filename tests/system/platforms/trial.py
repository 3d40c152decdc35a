"""One run of the guide's service: the check after each operation, and the verdict."""

from __future__ import annotations

import time
from base64 import b64encode
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from statistics import median
from typing import Any

from bench.report import print_line
from tenure.health.elections import CHANGES_WITHIN_S
from tests.docs.markdown import typed
from tests.system.platforms.customers import REQUEST_ERRORS, Customers, request
from tests.system.platforms.recorder import Recorder
from tests.system.platforms.service import Replica, Service
from tests.system.platforms.shell import wait
from tests.system.year.datacenter import Halted
from tests.system.year.deployment import VOTERS
from tests.system.year.ledger import append
from tests.system.year.shop import POSTS

# These say that the machine has stalled a process.
STALL_WARNINGS = {"node.delayed", "raft.stalled", "loop.blocked"}


def _ask(replica: Replica, path: str, **headers: str) -> Any:
    """Return the replica's response, or None if there is none."""
    with suppress(*REQUEST_ERRORS):
        return request(replica, "GET", path, **headers)
    return None


class Trial:
    """Every method that waits raises Halted if the service does not get there."""

    def __init__(self, service: Service, recorder: Recorder) -> None:
        self.service = service
        self.recorder = recorder
        self.customers = Customers(service)
        self._pauses: defaultdict[str, list[float]] = defaultdict(list)
        self._failures: Counter[str] = Counter()
        self._unexpected_warnings: list[str] = []

    def begin(self) -> None:
        wait(lambda: self.customers.post("/test/record"), "the group stores a record")
        replica, *_ = self.settle()
        login = b64encode(f"admin:{self.service.run('cat shop.password').strip()}".encode()).decode()
        overview = partial(_ask, replica, "/tenure/api/overview", Authorization=f"Basic {login}")
        wait(lambda: (overview() or {}).get("ready"), "the dashboard reaches the group")

    @contextmanager
    def measuring(self, name: str, *, may_warn: bool) -> Iterator[None]:
        """Print what the operation in the ``with`` block has cost."""
        append(self.recorder.log, time.strftime("%X"), "====", name)
        began = time.monotonic()
        earlier_failures, earlier_warnings = len(self.customers.failures), len(self.recorder.warnings)
        yield
        pause_s = self.recorder.longest_pause(began)
        failures = self.customers.failures[earlier_failures:]
        self._pauses[name].append(pause_s)
        self._failures[name] += len(failures)
        print_line(f"    took {time.monotonic() - began:.0f} s, and the work paused for {pause_s:.1f} s")
        if failures:
            print_line(f"    failed requests: {len(failures)}, beginning with {failures[0]}")
        if warnings := Counter(self.recorder.warnings[earlier_warnings:]):
            print_line(f"    warnings: {', '.join(f'{times} {event}' for event, times in warnings.items())}")
        if not may_warn and (unexpected := warnings.keys() - STALL_WARNINGS):
            excuse = ", but the machine also stalled its nodes" if "raft.stalled" in warnings else ""
            self._unexpected_warnings.append(f"{name} logged {', '.join(sorted(unexpected))}{excuse}")

    def settle(self) -> list[Replica]:
        """Wait until exactly the wanted replicas run, and everything works. Returns them."""
        replicas = wait(self._replicas_in_the_group, f"{self.service.wanted} replicas are ready and reach the group")
        if len(replicas) >= VOTERS:
            wait(self.voters, f"{VOTERS} running replicas vote")
        self.await_work()
        return replicas

    def _replicas_in_the_group(self) -> list[Replica]:
        replicas = self.service.replicas()
        if len(replicas) != self.service.wanted or not all(each.is_serving for each in replicas):
            return []
        answers = [_ask(replica, "/test/record") for replica in replicas]
        if False in answers:
            raise Halted("the group has lost its first record")
        return sorted(replicas, key=lambda each: each.machine) if all(answers) else []

    def voters(self) -> list[Replica]:
        """Return the replicas that vote, or none unless the group has all its voters."""
        serving = self.customers.serving
        connected = _ask(serving[0], "/test/voters") if serving else None
        if not connected or len(connected) != VOTERS or not all(connected.values()):
            return []
        hosts = {address.partition(":")[0].removesuffix(".shop") for address in connected}
        voters = [each for each in serving if hosts & {each.name, each.address}]
        return sorted(voters, key=lambda each: each.machine) if len(voters) == VOTERS else []

    def holder_of(self, post: tuple[str, int]) -> Replica:
        """Return the replica that has done this work most recently."""
        replicas = {request(each, "GET", "/test/host"): each for each in self.settle()}
        latest = self.recorder.ledger.read().succession(post)[-1]
        return replicas[latest.worker.partition(":")[0]]

    def await_work(self) -> None:
        since, ledger, accepted = time.monotonic(), self.recorder.ledger, self.customers.accepted
        earlier = len(accepted)
        wait(
            lambda: all(ledger.read().held_since(post, since) for post in POSTS),
            "the consumer, the mailers and all tenants are served",
        )
        wait(lambda: ledger.read().keys["shipped"].keys() & accepted[earlier:], "a new order is shipped")
        wait(partial(self.customers.post, "/restock/2"), "a request gets its lock")

    def unshipped(self) -> set[int]:
        return set(self.customers.accepted) - self.recorder.ledger.read().keys["shipped"].keys()

    def finish(self) -> None:
        """Call this after the customers have left."""
        ledger = self.recorder.ledger
        refreshes = ledger.read().refreshes
        wait(lambda: not self.unshipped(), "every accepted order is shipped")
        check = self.service.adapt(typed("docs/raft-group.md", "tenure health"))
        # After so many faults, health may rightly report for some minutes that an election is flapping.
        wait(lambda: self.service.shell.succeeds(check), "`tenure health` reports no problem", CHANGES_WITHIN_S)
        wait(lambda: ledger.read().refreshes > refreshes, "the schedule runs again")

    def report(self) -> list[str]:
        """Print the figures, and return the violations."""
        print_line("\noperation        times  median pause  longest pause  failed requests")
        for name, pauses in sorted(self._pauses.items()):
            print_line(
                f"{name:17}{len(pauses):5}{median(pauses):12.1f} s{max(pauses):13.1f} s{self._failures[name]:17}"
            )
        ledger = self.recorder.ledger.read()
        terms = sum(map(len, ledger.terms.values()))
        print_line(f"{terms} grants of leases and {len(self.customers.accepted)} accepted orders were checked")
        harm = ledger.harm(self.customers.accepted, [])
        violations = [f"{len(cases)} {kind}, such as {cases[0]}" for kind, cases in harm.items() if cases]
        return violations + self._unexpected_warnings

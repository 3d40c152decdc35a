"""Leaders in the processes of a ``Fleet``, with a record of their calls."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.electors.leadership import loop
from tenure.electors.leadership.leader import LeaderService
from tenure.electors.runs.background import background
from tenure.strategic import RankedStrategy
from tests.electors.support_presence import Fleet
from tests.strategic.support import candidates_of
from tests.support import eventually

NAME = "consumer"
Work = Callable[[threading.Event], object]


def ranked(rank: int, **more: Any) -> dict[str, Any]:
    return {"strategy": RankedStrategy(), "rank": rank, **more}


class Leaders:
    """``calls`` has the host of each call, and ``began_at`` the time of each host's latest."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.calls: list[str] = []
        self.began_at: dict[str, float] = {}
        self.functions: list[Work] = []
        self.services: list[LeaderService] = []
        self.socket_answers = threading.Event()

    def start(self, node_id: str, work: Work = lambda stop: stop.wait(), **options: Any) -> LeaderService:
        """Start a leader in a new process, and wait until it leads or stands by."""
        host = node_id.partition(":")[0]

        @tenure.leader(self.fleet.process(node_id), NAME, **options)
        def service(stop: threading.Event) -> None:
            self.calls.append(host)
            self.began_at[host] = self.fleet.observer.clock.now()
            work(stop)
            # Returning would be a failure, which these tests retry without a pause.
            stop.wait()

        before = self.competitors()
        self.functions.append(work)
        self.services.append(service)
        service.start()
        if "strategy" in options:
            eventually(lambda: node_id in [each.node_id for each in candidates_of(self.fleet.observer, NAME)])
        else:
            eventually(lambda: self.competitors() > before)
        eventually(lambda: self.began_at)
        return service

    def competitors(self) -> int:
        state = self.fleet.observer.group_state(NAME)
        return len(candidates_of(self.fleet.observer, NAME)) or state.active_count + (state.waiters or 0)

    def read_from_socket(self, stop: object = None) -> None:
        self.socket_answers.wait()

    def pass_time_until(self, condition: Callable[..., object]) -> None:
        """Advance the clock, and let the leaders' event loop make several requests after each step."""
        for _ in range(1000):
            if condition():
                return
            self.fleet.advance(0.5)
            for _ in range(8):
                background().wait(self.fleet.observer.aio.state(NAME))
        raise AssertionError(f"not within 500 s; the calls were {self.calls}")


@pytest.fixture
def leaders(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Iterator[Leaders]:
    # This pause is in real time.
    monkeypatch.setattr(loop, "PAUSE_S", 0.0)
    made = Leaders(fleet)
    yield made
    made.socket_answers.set()
    for service in made.services:
        service.close()

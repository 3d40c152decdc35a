"""The ``stop`` of leaders and supervisors in every form, with real threads, on the manual clock of a user's test."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

import tenure
from tenure.electors.leadership import service as services
from tenure.testing import FakeCoordinator, eventually

pytestmark = pytest.mark.quick


class Poller:
    """A loop in both forms. Its heartbeat after the loop shows that it still has its lease."""

    def __init__(self, wait_s: float) -> None:
        self.events: list[str] = []
        self._wait_s = wait_s

    def blocking(self, key: str, stop: object) -> None:
        assert isinstance(stop, threading.Event)
        while not stop.wait(self._wait_s):
            self._poll()
        self._commit()

    async def coroutine(self, key: str, stop: object) -> None:
        assert isinstance(stop, tenure.aio.StopEvent)
        while not await stop.wait(self._wait_s):
            self._poll()
        assert await asyncio.to_thread(stop.is_set)
        self._commit()

    def _poll(self) -> None:
        tenure.heartbeat()
        self.events.append("poll")

    def _commit(self) -> None:
        tenure.heartbeat()
        self.events.append("commit")


@contextlib.asynccontextmanager
async def running(
    fake: FakeCoordinator, host: str, tool: str, work: Any, pause: int | None = None
) -> AsyncIterator[None]:
    if tool == "leader":
        work = functools.partial(work, "news")
    if host == "framework":
        application = pytest.importorskip("tenure.integrations.starlette").Tenure()
        if tool == "leader":
            application.leader("feeds", pause=pause)(work)
        else:
            application.supervisor("feeds", keys=lambda: ["news"], pause=pause, refresh=0.01)(work)
        with application.override(fake):
            async with application.lifespan(None):
                yield
        return
    module: Any = tenure.aio if host == "aio" else tenure
    if tool == "leader":
        service = module.leader(fake, "feeds", pause=pause)(work)
    else:
        service = module.Supervisor(fake, lambda: ["news"], work, name="feeds", pause=pause, refresh=0.01)
    async with contextlib.AsyncExitStack() as stack:
        if host == "aio":
            await stack.enter_async_context(service)
        else:
            stack.enter_context(service)
        yield


ALL_FORMS = pytest.mark.parametrize(
    ("host", "form"),
    [("tenure", "blocking"), ("aio", "coroutine"), ("framework", "blocking"), ("framework", "coroutine")],
)


@ALL_FORMS
@pytest.mark.parametrize("tool", ["leader", "supervisor"])
@pytest.mark.parametrize("pause", [None, 1])
def test_wait_follows_the_manual_clock_and_ends_at_a_shutdown(
    tenure_fake: FakeCoordinator, host: str, form: str, tool: str, pause: int | None
) -> None:
    poller = Poller(wait_s=300)

    def has_polled() -> bool:
        tenure_fake.clock.advance(30)
        return bool(poller.events)

    async def main() -> None:
        async with running(tenure_fake, host, tool, getattr(poller, form), pause):
            await asyncio.to_thread(eventually, has_polled, 60)

    asyncio.run(main())
    assert (poller.events[0], poller.events[-1]) == ("poll", "commit")


@pytest.mark.parametrize(("host", "form"), [("tenure", "blocking"), ("aio", "coroutine")])
def test_wait_also_ends_in_real_time_while_the_manual_clock_stands_still(
    tenure_fake: FakeCoordinator, host: str, form: str
) -> None:
    poller = Poller(wait_s=0.012)

    async def main() -> None:
        async with running(tenure_fake, host, "leader", getattr(poller, form)):
            await asyncio.to_thread(eventually, lambda: len(poller.events) >= 3, 30)

    asyncio.run(main())


@ALL_FORMS
def test_exception_that_waits_for_a_call_is_logged(
    tenure_fake: FakeCoordinator,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    host: str,
    form: str,
) -> None:
    monkeypatch.setattr(services, "SLOW_STOP_S", 0.01)
    has_begun = threading.Event()

    def blocking(key: str) -> None:
        has_begun.set()
        eventually(lambda: "work.delays_exception" in caplog.text, 30)

    async def coroutine(key: str) -> None:
        await asyncio.to_thread(blocking, key)

    async def main() -> None:
        async with running(tenure_fake, host, "leader", blocking if form == "blocking" else coroutine, pause=1):
            await asyncio.to_thread(has_begun.wait, 30)
            raise LookupError("the main program has failed")

    with pytest.raises(LookupError):
        asyncio.run(main())
    assert "LookupError: the main program has failed" in caplog.text


def test_event_wakes_its_waiters_from_any_thread_and_always_lets_other_tasks_run() -> None:
    async def main() -> None:
        stop = tenure.aio.StopEvent()
        waiters = [asyncio.create_task(stop.wait()) for _ in range(3)]
        assert not await stop.wait(0)
        waiters.pop().cancel()
        await asyncio.to_thread(stop.set)
        assert await asyncio.gather(*waiters) == [True, True]
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(3):
            assert await stop.wait()
        assert other.done()

    asyncio.run(main())

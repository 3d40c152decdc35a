"""Counts the requests of coordinators before batching, the rows that they read and their notifications."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.link import connection
from tenure.cluster.protocol.codec import pack
from tenure.cluster.protocol.codes import Op
from tenure.jobs.decorators import definition_of
from tenure.jobs.model import states
from tenure.jobs.model.records import Owner
from tenure.jobs.storage.access import BackendAccess
from tenure.stores.runner import StoreLoop
from tenure.testing import NodeGroup, eventually
from tests.stores.support_accounts import postgresql_account, redis_account
from tests.stores.support_servers import Postgres, Redis

_namespaces = itertools.count()


class Counts:
    """Counts the requests of all coordinators in this process.

    Attributes:
        sent: each request, as its kind and its key.
        rows: the number of records and leases that listings and ``take`` have returned.
        notifications: the wake-ups and messages that have arrived.

    On Raft, a watch counts as a notification, as it does the work of ``LISTEN``. The heartbeats of connections are not
    counted, because they reach neither the log nor the lease table.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[str] = []
        self.rows = self.notifications = 0
        finished, notified, on_wake = StoreLoop.finished, StoreLoop.on_notification, RaftBackend.subscribe
        pages, take, index_page = BackendAccess._all_pages, BackendAccess.take, BackendAccess.index_page

        def count_store(loop: StoreLoop, jobs: list[Any], answers: list[Any]) -> None:
            self.sent += [
                f"{type(job.request).__name__} {getattr(job.request, 'key', getattr(job.request, 'prefix', ''))}"
                for job in jobs
            ]
            finished(loop, jobs, answers)

        def count_raft(frame: Any) -> bytes:
            code, *arguments = frame[-1]
            if code == Op.RECORD_WATCH:
                self.notifications += 1
            elif code != Op.PING:
                keys = [each.decode() for each in arguments if isinstance(each, bytes) and each.startswith(b"job/")]
                self.sent.append(f"{Op(code).name} {keys[0] if keys else ''}")
            return pack(frame)

        def count_notification(loop: StoreLoop, key: str, payload: str) -> None:
            self.notifications += 1
            notified(loop, key, payload)

        def count_wakes(backend: RaftBackend, woken: Callable[[str], object], on_message: Any) -> Any:
            def counted(name: str) -> None:
                self.notifications += 1
                woken(name)

            return on_wake(backend, counted, on_message)

        async def count_pages(storage: BackendAccess, *args: Any) -> Any:
            found = await pages(storage, *args)
            self.rows += len(found)
            return found

        async def count_taken(*args: Any) -> Any:
            answers = await take(*args)
            self.rows += sum(len(each.records) for each in answers)
            return answers

        async def count_indexed(*args: Any) -> Any:
            page = await index_page(*args)
            self.rows += len(page)
            return page

        monkeypatch.setattr(StoreLoop, "finished", count_store)
        monkeypatch.setattr(connection, "pack", count_raft)
        monkeypatch.setattr(StoreLoop, "on_notification", count_notification)
        monkeypatch.setattr(RaftBackend, "subscribe", count_wakes)
        monkeypatch.setattr(BackendAccess, "_all_pages", count_pages)
        monkeypatch.setattr(BackendAccess, "take", count_taken)
        monkeypatch.setattr(BackendAccess, "index_page", count_indexed)

    def during(self, seconds: float) -> list[str]:
        """Wait for ``seconds`` of real time, and return the requests sent in the meantime."""
        before = len(self.sent)
        time.sleep(seconds)
        return self.sent[before:]


def kinds(requests: list[str]) -> Counter[str]:
    return Counter("/".join(each.split("/")[:3]) for each in requests)


@contextlib.contextmanager
def backend(kind: str, folder: Any) -> Iterator[Callable[[], str]]:
    """Start a server, and yield a function that returns the target of a new namespace. A Raft group has only one."""
    if kind == "raft":
        with NodeGroup(folder, size=1) as group:
            yield lambda: group.endpoints
    elif kind == "redis":
        with Redis().running() as redis:
            yield lambda: redis_account(redis, f"{redis.url}?grace=0&durability=memory&namespace=n{next(_namespaces)}")
    else:
        server = Postgres()
        # Fifty workers need two connections each. Apart from that, the budgets are measured with default settings.
        server.command += ["-c", "max_connections=300", "-c", "fsync=on"]
        with server.running():
            url = postgresql_account(server)
            yield lambda: f"{url}?grace=0&namespace=n{next(_namespaces)}"


@contextlib.contextmanager
def workers(target: str, count: int, make: Callable[[tenure.Coordinator], list[Any]]) -> Iterator[tenure.Coordinator]:
    """Start the jobs on ``count`` coordinators, one per simulated process, and yield an extra client coordinator."""
    with contextlib.ExitStack() as stack:
        client, jobs = stack.enter_context(tenure.connect(target)), []
        for _ in range(count):
            jobs = make(stack.enter_context(tenure.connect(target)))
            for job in jobs:
                stack.enter_context(job)

        def all_have_registered() -> bool:
            # A job registers in the background, and is unknown until then.
            with contextlib.suppress(tenure.UsageError):
                return len(client.jobs.state(jobs[-1].name).workers) == count
            return False

        eventually(all_have_registered, 60, "all workers have registered")
        yield client


def add_idle_runs(coordinator: tenure.Coordinator, name: str, numbers: range) -> None:
    """Store equal numbers of failed, postponed and completed runs without executing them."""
    job = definition_of(tenure.aio.job(coordinator, name)(lambda run: asyncio.sleep(0)))
    remaining = iter(numbers)

    async def add() -> None:
        for number in remaining:
            run, now = job.new_run(f"idle-{number}"), job.storage.now()
            states.apply(run, states.claimed(run, Owner("nobody", 1), "nobody", 1, counts=True), now)
            ends = (states.rejected(run, "no"), states.postponed(run, "later", now + 86_400), states.completed())
            await job.storage.apply(run, ends[number % 3])

    async def add_all() -> None:
        await asyncio.gather(*(add() for _ in range(32)))

    logging.disable(logging.ERROR)
    try:
        asyncio.run(add_all())
    finally:
        logging.disable(logging.NOTSET)

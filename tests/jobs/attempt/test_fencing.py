"""Tests ``fence(connection, run.lease)`` against a real PostgreSQL server."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Iterator

import pytest

import tenure
from tenure.fencing import fence
from tenure.jobs import Run
from tests.jobs.support_jobs import QUICK, stored
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import running
from tests.support import eventually
from tests.support.required import library

psycopg = library("postgresql", "psycopg")
server = running(DurablePostgres)


@pytest.fixture
def url(server: DurablePostgres) -> str:
    return server.new_role(server.new_database())


def assert_refused(url: str, lease: tenure.Lease) -> None:
    with pytest.raises(tenure.FencedError), psycopg.connect(url) as connection:
        fence(connection, lease)


def test_fence_works_in_each_attempt_and_fails_once_the_claim_has_ended(url: str) -> None:
    leases: list[tenure.Lease] = []
    with tenure.connect(url) as coordinator:

        @tenure.job(coordinator, "job", **QUICK)
        def job(run: Run) -> None:
            with psycopg.connect(url) as connection:
                fence(connection, run.lease)
            for earlier in leases:
                assert_refused(url, earlier)
            leases.append(run.lease)
            if run.attempt < 3:
                raise OSError

        job.run("a")
        with job:
            eventually(lambda: stored(coordinator).finished, 20)
            assert len(leases) == 3
            assert_refused(url, leases[-1])


@contextlib.contextmanager
def stuck_worker(url: str, *ids: str) -> Iterator[dict[str, tenure.Lease]]:
    """Provide a worker that claims these runs and then hangs until the block ends, without taking any others."""
    began: queue.SimpleQueue[tuple[str, tenure.Lease]] = queue.SimpleQueue()
    proceed = threading.Event()
    with tenure.connect(url) as coordinator:

        @tenure.job(coordinator, "job", lease_time=60, concurrency=len(ids))
        def job(run: Run) -> None:
            began.put((run.id, run.lease))
            proceed.wait(60)

        with job:
            try:
                for id in ids:
                    job.submit(id)
                yield dict(began.get(timeout=20) for _ in ids)
            finally:
                proceed.set()


def test_fenced_transaction_delays_takeover_of_only_its_own_run(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # Raise the limit so that the new worker does not terminate the transaction during the test.
    monkeypatch.setattr("tenure.stores.rules.leases.REVOKED_TRANSACTION_S", 60.0)
    with stuck_worker(url, "a", "b") as leases, tenure.connect(url) as other, psycopg.connect(url) as transaction:
        fence(transaction, leases["a"])
        owner = stored(other).owner
        assert owner is not None
        other.revoke(owner.name, force=True)
        other.revoke("job/job/a", force=True)
        with tenure.job(other, "job", **QUICK)(lambda run: None):
            eventually(lambda: stored(other, "b").state == "done", 20)
            assert_refused(url, leases["b"])
            assert stored(other).owner == owner
            transaction.commit()
            eventually(lambda: stored(other).state == "done", 20)
        assert_refused(url, leases["a"])

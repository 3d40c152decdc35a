"""The advice about stores works on real servers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import tenure
from tests.advice.support import WITHIN_S, Operator
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis


@pytest.fixture
def redis(operator: Operator) -> Iterator[Redis]:
    with Redis("appendonly yes", "appendfsync always").running() as server:
        operator.variables["TENURE_CONNECT"] = f"{server.url}?grace=600"
        yield server


@pytest.mark.quick
@pytest.mark.usefixtures("redis")
def test_doctor_finds_a_new_store(operator: Operator) -> None:
    refused = operator.run("status", 2)
    operator.follow("leases", refused)
    operator.follow("init", operator.follow("doctor", refused, "", None))
    assert operator.run("health") == "no problems\n"


@pytest.mark.usefixtures("redis")
@pytest.mark.campaign
def test_lock_waits_for_a_new_store(operator: Operator) -> None:
    with tenure.connect(operator.variables["TENURE_CONNECT"]) as coordinator:

        def refusal() -> str:
            with pytest.raises(tenure.CoordinationError) as caught:
                coordinator.acquire("work", timeout=0.2)
            return str(caught.value)

        operator.follow("init", operator.sees("grace period", refusal))
        assert coordinator.acquire("work", timeout=WITHIN_S) is not None


@pytest.mark.campaign
def test_grace_period_is_changed_and_the_store_restarts(redis: Redis, operator: Operator) -> None:
    operator.run("init")
    operator.variables["TENURE_CONNECT"] = f"{redis.url}?grace=4"
    operator.follow("init", operator.run("health", 2))
    operator.run("health")
    redis.stop()
    redis.start()
    assert "Held so far" in operator.follow("incident", operator.sees("recovering"), "", 1)


@pytest.mark.campaign
def test_tables_are_published_and_then_dropped(operator: Operator, caplog: pytest.LogCaptureFixture) -> None:
    with DurablePostgres().running() as server:
        url, subscriber = server.new_database(), server.new_database()
        operator.variables["TENURE_CONNECT"] = f"{url}?grace=1"
        server.run(url, "CREATE PUBLICATION everything FOR ALL TABLES")
        with tenure.connect(operator.variables["TENURE_CONNECT"]) as coordinator:
            logged = operator.sees("store.tables_published", lambda: caplog.text)
            server.run(subscriber, operator.follow("init --print", logged))
            coordinator.records.put("key", b"", timeout=WITHIN_S)
            server.run(url, "DROP SCHEMA tenure CASCADE")
            with pytest.raises(tenure.Unavailable) as caught:
                coordinator.acquire("work", timeout=4)
            operator.follow("init", str(caught.value))
            assert coordinator.acquire("work", timeout=WITHIN_S) is not None

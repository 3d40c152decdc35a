"""Limits on how long leases take to change hands, and on how long calls take to give up."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tenure.runtime.io_thread import JOIN_S
from tests.core.support_processes import CLOSABLE, KEEPERS, close_in_a_finalizer
from tests.stores.support_memory import held
from tests.stores.support_postgresql import DurablePostgres, stopped
from tests.stores.support_servers import Postgres, Redis
from tests.stores.support_writer import stored, writer


@pytest.fixture(scope="module", params=[Postgres, Redis])
def server(request: pytest.FixtureRequest) -> Iterator[Any]:
    with request.param().running() as started:
        yield started


@pytest.mark.parametrize("max_connections", [5, 1], ids=["notified", "polling"])
@pytest.mark.parametrize("killed_after_s", [1.1, 1.6, 2.9])
def test_waiter_takes_over_when_the_lease_ends(server: Any, max_connections: int, killed_after_s: float) -> None:
    url = f"{server.url}?grace=0"
    with tenure.connect(f"{url}&max_connections={max_connections}") as coordinator, ThreadPoolExecutor(1) as thread:
        with writer(url, "items", 3.0):
            waiting = thread.submit(held, coordinator, wait_time=20)
            time.sleep(killed_after_s)
        (dead,) = stored(url).holders
        with waiting.result():
            assert 0 < time.time() - dead.stamp.wall < 0.3


def test_call_to_a_frozen_store_ends_at_its_timeout(server: Any) -> None:
    with tenure.connect(f"{server.url}?grace=0") as coordinator, stopped(server.process.pid):
        began = time.monotonic()
        with pytest.raises(tenure.Unavailable):
            coordinator.records.get("key", timeout=0.3)
        assert time.monotonic() - began < 1.0


def test_lock_command_replaces_a_dead_connection_before_its_default_lease_ends() -> None:
    with DurablePostgres().running() as server:
        url = f"{server.url}?grace=12&max_connections=2"
        command = [sys.executable, "-m", "tenure", "lock", "job", "--connect", url, "--", "sh", "-c", "echo; sleep 11"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as lock:
            assert lock.stdout is not None
            assert lock.stdout.readline()
            with stopped(*server.backends()):
                assert lock.wait(60) == 0


@pytest.mark.parametrize("kept_by", KEEPERS.values(), ids=KEEPERS)
@pytest.mark.parametrize("kind", CLOSABLE)
def test_close_in_a_finalizer_does_not_delay_exit(kind: str, kept_by: str) -> None:
    assert close_in_a_finalizer(kind, kept_by) < JOIN_S

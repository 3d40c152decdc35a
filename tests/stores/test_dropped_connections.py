"""A firewall silently drops the idle connections to a store, while new connections still work."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.core.index import Position
from tenure.stores.sender import PendingRequest, Sender
from tenure.stores.store import Document, Read, Swap
from tests.cluster.faults.support_links import ANY, CLIENT, Links
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis
from tests.support.nodes import free_ports

pytestmark = pytest.mark.shows("L27")


@pytest.mark.parametrize(
    ("answer", "took_s", "idle_s", "timeout_s", "expected_s"),
    [
        pytest.param("ok", 0.25, 1, 5, 2.5, id="idle connection"),
        pytest.param("ok", 0.25, 1, 0.5, 0.5, id="short timeout"),
        pytest.param("ok", 0.25, 0, 5, 5, id="busy connection"),
        pytest.param("ok", 3, 1, 5, 5, id="slow store"),
        pytest.param(OSError(), 0.25, 1, 5, 5, id="retry"),
        pytest.param(OSError(), 3, 600, 5, 2.5, id="old failure"),
    ],
)
@pytest.mark.parametrize("is_renewal", [False, True])
def test_call_on_an_idle_connection_leaves_time_for_a_retry(
    answer: object, took_s: float, idle_s: float, timeout_s: float, expected_s: float, is_renewal: bool
) -> None:
    now, owner = 1.0, Mock(stuck_after_s=1.0, background=is_renewal)
    sender = Sender(Mock(clock=lambda: now), Mock(), Mock(), batches=True)
    # Another connection hangs throughout.
    sender.limit = 5
    sender.add(PendingRequest(owner, Read("a"), now + 5))
    now += 1
    first = PendingRequest(owner, Read("a"), now + 5)
    second = PendingRequest(owner, Read("a"), now + took_s + idle_s + timeout_s)
    sender.add(first)
    assert first.until == now + 5, "the first call has to open a connection"
    if not idle_s:
        owner.delivered = lambda *_: sender.add(second)
    now += took_s
    sender.finished([first], [answer])
    if idle_s:
        now += idle_s
        sender.add(second)
    assert second.until - second.sent_at == (timeout_s if is_renewal else expected_s)


def test_writes_of_runs_in_one_iteration_share_a_call() -> None:
    loop = Mock(clock=lambda: 1.0)
    sender = Sender(loop, dispatch := Mock(), Mock(), batches=True)
    run = Document("id", b"{}", position=Position("queue", 1))
    writes = [PendingRequest(Mock(urgent=False, retrying=False), Swap(key, None, run), 5.0) for key in "ab"]
    for write in writes:
        sender.add(write)
    for posted in loop.post.call_args_list:
        posted.args[0]()
    dispatch.assert_called_once_with(writes)


class Firewall(Links):
    async def _who(self, reader: object) -> tuple[bytes, str]:
        return b"", CLIENT


@pytest.mark.parametrize("make_server", [DurablePostgres, lambda: Redis("appendonly yes")], ids=["postgresql", "redis"])
def test_calls_succeed_after_all_pooled_connections_were_dropped(
    make_server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After a slow call, a store gets the whole timeout, which leaves no time for a retry.
    monkeypatch.setattr("tenure.stores.sender.SLOW_STORE_S", 0.0)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        make_server().running() as server,
        Firewall({address: server.port}).running() as firewall,
        tenure.connect(server.url.replace(f"127.0.0.1:{server.port}", address) + "?grace=0", timeout=10) as coordinator,
        ThreadPoolExecutor() as threads,
    ):
        backend: Any = coordinator._backend
        job = tenure.job(coordinator, "mail")(lambda run: None)
        assert job.submit("before")
        with ExitStack() as lent:
            for _ in range(3):
                lent.enter_context(backend.loop.store._connections.lend(5.0))
        assert firewall.drop(ANY, ANY) >= 3
        submitted = threads.submit(job.submit, "after")
        acquired = threads.submit(coordinator.acquire, "report")
        listed = threads.submit(lambda: list(coordinator.leases("other")))
        assert submitted.result()
        assert acquired.result()
        assert not listed.result()
        assert not job.submit("after")

"""A request right after ``join(discover=…)`` waits until the group has formed for the first time."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import tenure
from tests.support.nodes import free_ports

pytestmark = pytest.mark.shows("V14")


def test_first_requests_wait_for_the_forming(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Forming always takes longer than this.
    monkeypatch.setenv("TENURE_TIMEOUT", "2")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def join(address: str) -> tenure.Coordinator:
            coordinator = tenure.join(address, discover=addresses, data_dir=str(tmp_path / address))
            stack.callback(coordinator.close, limit=0)
            return coordinator

        first = join(addresses[0])
        with pytest.raises(tenure.Unavailable):
            first.acquire("impatient", timeout=0.1)
        with pytest.raises(tenure.Unavailable, match=r"within 2\.1 s"):
            tenure.Lock(first, "impatient").acquire(timeout=0.1)
        acquired = pool.submit(first.acquire, "report")
        submitted = pool.submit(tenure.job(join(addresses[1]), "mail")(print).submit, "order-17")
        join(addresses[2]).records.put("order", b"17")
        lease = acquired.result()
        assert lease is not None
        lease.release()
        submitted.result()
        assert first.jobs.run("mail", "order-17").state == "ready"

"""Replicas that are killed, and return with their disks at other addresses, need no command."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import start
from tests.cluster.group.support import WITHIN_S
from tests.support import eventually
from tests.support.nodes import free_ports


@contextmanager
def running_until_killed(directory: Path, addresses: Sequence[str]) -> Iterator[None]:
    with ExitStack() as stack:
        for number, address in enumerate(addresses):
            line = f"node --listen {address} --discover {','.join(addresses)} --data-dir disk{number}"
            process = stack.enter_context(start(line.split(), directory, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
        yield


@pytest.mark.shows("M7")
def test_group_returns_at_new_addresses_and_at_each_others(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    listed = addresses[:3]
    tokens: list[int] = []

    def has_three_voters() -> bool:
        return sum(each.role in ("leader", "follower") for each in client.members.list()) == 3

    with tenure.connect(discover=lambda: list(listed), timeout=3 * WITHIN_S, wait=False) as client:
        for boot, current in enumerate([addresses[:3], addresses[3:], [*addresses[4:], addresses[3]]]):
            listed[:] = current
            with running_until_killed(tmp_path, current):
                client.records.put(f"boot{boot}", b"")
                lease = client.acquire(f"boot{boot}", lease_time=3600, wait_time=0)
                assert lease is not None
                assert all(token < lease.token for token in tokens)
                tokens.append(lease.token)
                assert all(client.records.get(f"boot{each}") for each in range(boot))
                assert client.acquire("boot0", wait_time=0) is None
                eventually(has_three_voters, WITHIN_S)
                assert "incident" not in [each.kind for each in client.problems()]

"""When a node cannot join a Raft group, ``join`` raises the specific reason instead of a generic outage."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.errors
from tenure.cluster.raft import member_changes
from tests.support import eventually
from tests.support.nodes import NodeProcess, free_ports


def refusals(*pairs: tuple[dict[str, Any], dict[str, Any]]) -> list[Any]:
    """For each pair of arguments, return what the first ``join`` raises while the second node keeps running.

    If both calls waited, the first to give up would stop its node, and the other could only report it as unreachable.
    """

    async def refusal(own: dict[str, Any], peer: dict[str, Any]) -> None:
        async with await tenure.aio.join(**peer, ephemeral=True, ready_timeout=0):
            await tenure.aio.join(**own, ephemeral=True, ready_timeout=4)

    async def main() -> list[Any]:
        return list(await asyncio.gather(*(refusal(*pair) for pair in pairs), return_exceptions=True))

    return asyncio.run(main())


def test_different_secrets() -> None:
    # The node with the lower address dials first, so test both orders.
    a, b, c, d = sorted(f"127.0.0.1:{port}" for port in free_ports(4))
    raised = refusals(
        (
            {"listen": a, "peers": b, "secret": "one long enough secret"},
            {"listen": b, "peers": a, "secret": "another long secret"},
        ),
        (
            {"listen": d, "peers": c, "secret": "one long enough secret"},
            {"listen": c, "peers": d, "secret": "another long secret"},
        ),
    )
    for error in raised:
        assert isinstance(error, tenure.errors.AuthenticationError), raised
        assert "have different secrets for the role peer" in error.detail
        assert "configure the same secret for this role on both sides" in error.hint


def test_different_members() -> None:
    a, b, c, d, absent = (f"127.0.0.1:{port}" for port in free_ports(5))
    raised = refusals(
        ({"listen": a, "peers": [b]}, {"listen": b, "peers": [a, absent]}),
        ({"listen": d, "peers": [c, absent]}, {"listen": c, "peers": [d]}),
    )
    assert all("is configured with the members" in str(error) for error in raised), raised
    assert f"unreachable: {absent}" in str(raised[1])


@pytest.mark.shows("H7")
def test_node_listed_under_a_different_address() -> None:
    first, second = free_ports(2)
    a, b = f"127.0.0.1:{first}", f"localhost:{second}"
    raised = refusals(({"listen": a, "peers": f"127.0.0.1:{second}"}, {"listen": b, "peers": a}))
    assert f"the node at 127.0.0.1:{second} identifies itself as {b}" in raised[0].detail
    assert "list each node under the address that it advertises" in raised[0].hint


@pytest.mark.shows("H7")
def test_adding_a_member_by_another_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member_changes, "CONNECT_S", 3.0)
    first, second = free_ports(2)
    group, newcomer = f"127.0.0.1:{first}", f"127.0.0.1:{second}"
    node = NodeProcess(newcomer, [newcomer, group], tmp_path, ["--log-level", "debug"])
    with tenure.join(group, single=True, ephemeral=True), tenure.connect(group, role="admin") as operator:
        node.start()
        try:
            eventually(lambda: "listener.open" in node.log(), 20, "the node listens")
            with pytest.raises(tenure.CoordinationError, match=f"identifies itself as {newcomer}"):
                operator.members.add(f"localhost:{second}", timeout=20)
        finally:
            node.kill()


def test_unreachable_peer_raises_unavailable() -> None:
    a, b = (f"127.0.0.1:{port}" for port in free_ports(2))
    with pytest.raises(tenure.Unavailable, match=f"unreachable: {b}"):
        tenure.join(a, b, ephemeral=True, ready_timeout=0.5)


@pytest.mark.shows("H7")
def test_one_node_under_two_names_is_refused() -> None:
    with pytest.raises(tenure.UsageError, match=r"127\.0\.0\.1:7101 and localhost:7101 are the same node"):
        tenure.join("127.0.0.1:7101", ["localhost:7101", "localhost:7102"])


def test_the_first_of_three_starts_before_the_others(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]

    def start(address: str) -> tenure.Coordinator:
        return tenure.join(address, addresses, data_dir=str(tmp_path / address), ready_timeout=0)

    with start(addresses[0]) as first:
        with pytest.raises(tenure.Unavailable):
            first.acquire("job", timeout=0.3)
        with start(addresses[1]), start(addresses[2]):
            lease = first.acquire("job", timeout=30)
            assert lease is not None
            lease.release()

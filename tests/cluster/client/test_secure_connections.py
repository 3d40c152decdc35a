"""Tests ``join`` and ``connect`` with secrets and TLS."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure.cluster.client.operations import Operation, nothing
from tenure.cluster.protocol.codes import Op
from tests.support.certificates import HOST, Authority
from tests.support.nodes import free_ports

pytestmark = pytest.mark.quick

SECRETS = {"peer": "the secret of the nodes", "client": "the secret of clients", "admin": "the secret of operators"}
RECOVER = (int(Op.RECOVER), 1_000, True, b"", False)


@pytest.mark.shows("O28")
def test_join_and_connect_with_role_secrets_and_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    address = f"{HOST}:{free_ports(1)[0]}"
    node, client = authority.issue("node", HOST), authority.issue("client")
    as_client: dict[str, Any] = {"secret": SECRETS["client"], "tls": client}
    as_admin: dict[str, Any] = {"secret": {"admin": SECRETS["admin"]}, "tls": client, "role": "admin"}
    with (
        tenure.join(address, single=True, data_dir=str(tmp_path / "data"), secret=SECRETS, tls=node) as own,
        tenure.connect(address, **as_client) as other,
        tenure.connect(address, **as_admin) as operator,
    ):
        lease = own.acquire("job")
        assert lease is not None
        assert other.acquire("job") is None
        with pytest.raises(tenure.UsageError, match="admin"):
            other.revoke("job")
        assert operator.revoke("job") == 1
        backend = raft_of(other)
        changes: list[Callable[[], object]] = [
            other.transfer_leadership,
            lambda: other.members.remove(address),
            lambda: backend.run(backend.request(Operation("leave", (int(Op.LEAVE),), nothing), 30.0)),
            lambda: backend.run(backend.request(Operation("recover", RECOVER, nothing), 30.0)),
        ]
        for change in changes:
            with pytest.raises(tenure.UsageError, match="admin"):
                change()

        # Jobs are records, which every client can read and write.
        tenure.job(own, "mail")(lambda run, to: None).submit("a", "ada@example.com")
        assert "ada@example.com" in repr(other.jobs.run("mail", "a").args)
        other.jobs.pause("mail")
        other.jobs.cancel("mail", "a")
        assert (own.jobs.state("mail").paused, own.jobs.run("mail", "a").state) == (True, "cancelled")

    async def refused() -> None:
        with pytest.raises(tenure.Unavailable):
            await tenure.aio.connect(address, timeout=0.3, **as_client)

    asyncio.run(refused())


@pytest.mark.shows("O28")
@pytest.mark.parametrize("secret", [None, "one secret for all roles"])
def test_without_a_secret_for_each_role_a_client_certificate_can_be_an_admin(
    tmp_path: Path, secret: str | None
) -> None:
    authority = Authority(tmp_path)
    address = f"{HOST}:{free_ports(1)[0]}"
    with (
        tenure.join(address, single=True, ephemeral=True, secret=secret, tls=authority.issue("node", HOST)) as own,
        tenure.connect(address, secret=secret, tls=authority.issue("client"), role="admin") as other,
    ):
        assert own.acquire("job") is not None
        assert other.revoke("job", force=True) == 1


@pytest.mark.parametrize(("named", "missing"), [("client", "peer"), ("peer", "client")])
def test_join_requires_peer_and_client_secrets(named: str, missing: str, tmp_path: Path) -> None:
    """The client secret is needed because the process connects as a client when another node is the leader."""
    with pytest.raises(tenure.UsageError, match=f"no secret for the role {missing}"):
        tenure.join(f"{HOST}:7101", single=True, data_dir=str(tmp_path / "data"), secret={named: SECRETS[named]})
    assert not (tmp_path / "data").exists()

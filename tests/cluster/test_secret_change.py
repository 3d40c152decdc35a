"""Ordinary rollouts replace the secret of a group of real processes."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

import tenure
from tenure.cli.child_process import ChildProcess
from tenure.runtime.errors import AuthenticationError
from tests.cli.support_cli import tenure as command
from tests.support import eventually
from tests.support.nodes import free_ports

WITHIN_S = 60.0
OLD = "o" * 32
NEW = "n" * 32


class LockingReplica(ChildProcess):
    """A replica without a disk. It exits with an error if any of its requests fails."""

    def __init__(self, log_path: Path, **settings: object) -> None:
        super().__init__("tests.cluster.program_locking_replica", (), log_path)
        self.directory = Path(__file__).parents[2]
        self._settings = {"ephemeral": True, **settings}

    def start_with(self, *secrets: str) -> None:
        self.arguments = [json.dumps({**self._settings, "secret": secrets})]
        self.start()

    def tokens(self) -> list[int]:
        return list(map(int, re.findall(r"^token (\d+)\n", self.log(), re.MULTILINE)))

    def await_lock(self) -> None:
        before = len(self.tokens())
        eventually(lambda: len(self.tokens()) > before or not self.alive, WITHIN_S)
        assert self.alive, self.log()


def roll_out(replicas: list[LockingReplica], *secrets: str) -> None:
    for replica in replicas:
        assert replica.stop(WITHIN_S) == 0, replica.log()
        replica.start_with(*secrets)
        replica.await_lock()


@pytest.mark.shows("M10", "T18")
@pytest.mark.parametrize(("found_by", "count"), [pytest.param("discover", 5, marks=pytest.mark.campaign), ("peers", 3)])
def test_two_rollouts_replace_the_secret_while_locks_are_taken(tmp_path: Path, found_by: str, count: int) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
    replicas = [
        LockingReplica(tmp_path / f"{number}.log", listen=address, node_process=number == 0, **{found_by: addresses})
        for number, address in enumerate(addresses)
    ]
    (tmp_path / "both").write_text(f"{NEW}\n{OLD}\n")

    def doctor() -> str:
        return command(["doctor", "--connect", addresses[0]], tmp_path, env={"TENURE_SECRET_FILE": "both"}).stdout

    with ExitStack() as stack:
        for replica in replicas:
            stack.callback(replica.kill)
            replica.start_with(OLD)
        for replica in replicas:
            replica.await_lock()
        client = stack.enter_context(tenure.connect(addresses, secret=[NEW, OLD], timeout=WITHIN_S))
        client.records.put("migrated", b"yes")

        roll_out(replicas[:-1], NEW, OLD)
        assert f"and {addresses[-1]} may not have the new one" in doctor()
        roll_out(replicas[-1:], NEW, OLD)
        assert "every replica lists the same secret first" in doctor()
        roll_out(replicas[:-1], NEW)
        assert f"the old one still works on {addresses[-1]}\n" in doctor()
        roll_out(replicas[-1:], NEW)
        assert "secret" not in doctor()

        assert client.records.get("migrated") is not None
        for address, replica in zip(addresses, replicas, strict=True):
            with pytest.raises(AuthenticationError, match="different secrets"):
                tenure.connect(address, secret=OLD, timeout=WITHIN_S)
            replica.await_lock()
    tokens = [token for replica in replicas for token in replica.tokens()]
    assert len(set(tokens)) == len(tokens)
    assert all(replica.tokens() == sorted(replica.tokens()) for replica in replicas)

"""The default node id tells instances apart that are all called ``localhost``, as on Cloud Run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tenure
from tenure.electors.candidates.replicas import replica_of
from tenure.electors.identity import host_and_pid
from tenure.runtime import env

pytestmark = [pytest.mark.quick, pytest.mark.shows("U15")]

WORKER = """
import socket
from tenure.electors.identity import host_and_pid
socket.gethostname = lambda: "localhost"
print(host_and_pid())
"""


@pytest.fixture
def id_of_instance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., str]]:
    """Return a function that gives the node id of this process, as if it ran in the described instance."""

    def node_id(host: str, boot_id: str | None, container: str = "only") -> str:
        if boot_id is not None:
            (tmp_path / "boot_id").write_text(boot_id)
        (tmp_path / container).touch()
        monkeypatch.setattr("socket.gethostname", lambda: host)
        monkeypatch.setattr(env, "_BOOT_ID", str(tmp_path / "boot_id"))
        monkeypatch.setattr(env, "_PID_NAMESPACE", str(tmp_path / container))
        env._instance_id.cache_clear()
        return host_and_pid()

    yield node_id
    env._instance_id.cache_clear()


@pytest.mark.parametrize("host", ["localhost", "localhost.localdomain"])
def test_machines_differ(host: str, id_of_instance: Callable[..., str]) -> None:
    assert id_of_instance(host, "first") != id_of_instance(host, "second")


def test_containers_on_one_machine_differ(id_of_instance: Callable[..., str]) -> None:
    assert id_of_instance("localhost", "same", "first") != id_of_instance("localhost", "same", "second")


def test_instances_without_a_boot_id_differ(id_of_instance: Callable[..., str]) -> None:
    first = id_of_instance("localhost", None)
    assert first == host_and_pid() != id_of_instance("localhost", None)


def test_real_host_name_is_unchanged(id_of_instance: Callable[..., str]) -> None:
    assert id_of_instance("web-2", "first") == f"web-2:{os.getpid()}"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a boot id")
def test_workers_that_start_separately_are_one_replica(tenure_local: tenure.Coordinator) -> None:
    node_ids = {subprocess.check_output([sys.executable, "-c", WORKER], text=True).strip() for _ in range(2)}
    assert (len(node_ids), len({replica_of(tenure_local._backend, each) for each in node_ids})) == (2, 1)

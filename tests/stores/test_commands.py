"""The CLI, the dashboard and forked workers on a store."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import tenure
from tests.support import eventually
from tests.web.support import VIEWER, serving

TENURE = [sys.executable, "-m", "tenure"]


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("TENURE_CONNECT", f"sqlite:///{tmp_path}/leases.db")
    return f"sqlite:///{tmp_path}/leases.db"


def command(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*TENURE, *words], capture_output=True, text=True, check=False)


@pytest.mark.quick
def test_lock_command_is_listed_and_exits_on_revocation(url: str) -> None:
    with (
        tenure.connect() as coordinator,
        subprocess.Popen([*TENURE, "lock", "job", "--lease-time", "10", "--", "sleep", "100"]) as lock,
    ):
        eventually(lambda: coordinator.state("job").status == "held", 20.0, "the command runs")
        assert [lease["name"] for lease in json.loads(command("leases", "--json").stdout)["leases"]] == ["job"]
        assert command("revoke", "job").returncode == 0
        assert lock.wait(20) != 0
        assert coordinator.state("job").status == "free"


def test_once_runs_its_command_once(url: str) -> None:
    assert [command("once", "schema", "--", "echo", "ran").stdout for _ in range(2)] == ["ran\n", ""]


@pytest.mark.shows("P23")
@pytest.mark.parametrize("name", ["doctor", "health", "elections"])
def test_mistyped_file_is_reported_and_not_created(url: str, tmp_path: Path, name: str) -> None:
    refused = command(name)
    assert (refused.returncode, "leases.db does not exist" in refused.stderr) == (2, True)
    assert not (tmp_path / "leases.db").exists()


@pytest.mark.shows("P23")
def test_option_before_the_command_is_explained() -> None:
    refused = command("--connect=redis://:hush@cache", "elections")
    assert (refused.returncode, "the option --connect must follow the command" in refused.stderr) == (2, True)
    assert "hush" not in refused.stderr


def test_raft_only_command_is_rejected(url: str) -> None:
    refused = command("status")
    assert (refused.returncode, "needs the addresses of Raft nodes" in refused.stderr) == (2, True)


def test_dashboard_shows_leases_and_promises(url: str) -> None:
    httpx = pytest.importorskip("httpx")
    pytest.importorskip("starlette")
    with (
        tenure.connect() as coordinator,
        serving(coordinator) as address,
        tenure.LeaderElector(coordinator).leading("job"),
    ):
        assert httpx.get(f"{address}/readyz").json() == {"ready": True}
        overview = httpx.get(f"{address}/api/overview", auth=VIEWER).json()
        assert (overview["store"], overview["promises"]) == ("sqlite", coordinator.promises.sentences())
        assert httpx.get(f"{address}/api/leases", auth=VIEWER).json()["total"] == 1
        assert len(httpx.get(f"{address}/api/name?name=job", auth=VIEWER).json()["history"]) == 1


FORKS = """
import os, tenure
coordinator = tenure.connect()
with coordinator.acquire("parent", auto_extend=True) as lease:
    if os.fork() == 0:
        fine = lease.lost.is_set() and coordinator.acquire("parent") is None and coordinator.acquire("child").release()
        os._exit(not fine)
    assert os.wait()[1] == 0
    lease.verify()
"""


def test_forked_child_is_a_separate_client(url: str) -> None:
    subprocess.run([sys.executable, "-c", FORKS], check=True)

"""On SQLite, a step of the machine's clock does not end a lease."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tests.stores.support_clocks import Machine
from tests.support import eventually
from tests.support.project_files import ROOT
from tests.support.released import RELEASED, has_revision

pytestmark = [pytest.mark.shows("V12"), pytest.mark.skipif(sys.platform != "linux", reason="needs the boot id")]


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/leases.db"


@pytest.fixture
def coordinator(url: str) -> Iterator[tenure.Coordinator]:
    with tenure.connect(url, timeout=30) as connected:
        yield connected


def test_step_lets_no_second_process_into_a_lock(url: str, coordinator: tenure.Coordinator, tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    # The holder has not renewed its lease since the step, so its own clock plays no part.
    with tenure.Lock(coordinator, "job", lease_time=60):
        assert not machine.gets_lease(url, 3600)
    assert machine.gets_lease(url, 3600)


def test_step_does_not_end_a_lease_that_is_not_renewed(
    url: str, coordinator: tenure.Coordinator, tmp_path: Path
) -> None:
    lease = coordinator.acquire("job", lease_time=60, auto_extend=False)
    assert lease is not None
    assert not Machine(tmp_path).gets_lease(url, 3600)
    assert lease.release()


def test_short_lived_scripts_resume_after_a_crash(url: str, tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    assert machine.gets_lease(url, 0)
    eventually(lambda: machine.gets_lease(url, 0), 30)


def test_lease_from_before_a_reboot_expires_by_the_time_of_day(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.stores.backend.boot_id", lambda: "an earlier boot")
    machine = Machine(tmp_path)
    with tenure.connect(url, timeout=30) as coordinator:
        lease = coordinator.acquire("job", lease_time=600, auto_extend=False)
        assert lease is not None
        assert not machine.gets_lease(url, 300)
        assert machine.gets_lease(url, 700)


@pytest.mark.skipif(not has_revision(RELEASED), reason="needs the git history")
def test_released_version_shares_the_file(url: str, coordinator: tenure.Coordinator, tmp_path: Path) -> None:
    archive = subprocess.run(["git", "archive", RELEASED, "src"], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(tmp_path, filter="data")
    released = {"PYTHONPATH": str(tmp_path / "src")}
    machine = Machine(tmp_path)
    with tenure.Lock(coordinator, "job", lease_time=60):
        assert not machine.gets_lease(url, 0, **released)
        # A waiter rewrites the document, and must keep the fields that it does not know.
        waiter = (
            f"import tenure; tenure.connect({url!r}, timeout=30).acquire('job', wait_time=0.3); print(tenure.__file__)"
        )
        assert str(tmp_path) in subprocess.check_output(
            [sys.executable, "-c", waiter], env=os.environ | released, text=True
        )
        assert not machine.gets_lease(url, 3600)
    assert machine.gets_lease(url, 0, **released)
    assert coordinator.state("job").leader is not None
    assert machine.gets_lease(url, 10)
    eventually(lambda: machine.gets_lease(url, 20, **released), 30)

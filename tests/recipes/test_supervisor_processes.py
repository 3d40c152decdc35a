"""With three real ``Supervisor`` processes being killed, each tenant is always served again and never by
two at once.
"""

from __future__ import annotations

import functools
import subprocess
import sys
import time
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.mark.parametrize(
    ("tenants", "kills", "pause_s", "spread"),
    [
        pytest.param(6, 2, 0.0, ["spread"], id="spread"),
        pytest.param(20, 24, 5.0, [], marks=[pytest.mark.campaign, pytest.mark.timeout(1200)], id="two-minutes"),
        pytest.param(
            20, 24, 5.0, ["spread"], marks=[pytest.mark.campaign, pytest.mark.timeout(1200)], id="two-minutes-spread"
        ),
    ],
)
def test_each_tenant_is_served_again_after_a_kill(
    tenants: int, kills: int, pause_s: float, spread: list[str], tenure_group: NodeGroup, tmp_path: Path
) -> None:
    """Tenants are also added and removed. The short variant gets more time, because it runs alongside other tests."""
    within_s = 2.0 if pause_s else 20.0
    took_s = []
    tenure_group.start()
    running: dict[int, subprocess.Popen[bytes]] = {}
    names = [f"tenant-{number}" for number in range(tenants)]

    def want() -> None:
        """Replace the list of tenants atomically, because the processes read it continuously."""
        (tmp_path / "next").write_text("\n".join(names))
        (tmp_path / "next").replace(tmp_path / "wanted")

    def start() -> None:
        program = [sys.executable, "-m", "tests.recipes.program_supervisor", tenure_group.endpoints, str(tmp_path)]
        process = subprocess.Popen([*program, *spread], stdin=subprocess.PIPE, env=environ())
        running[process.pid] = process

    def served(name: str) -> list[int]:
        file = tmp_path / name
        return [int(pid) for pid in file.read_text().split()] if file.exists() else []

    def all_served_again(within_s: float) -> None:
        seen = {name: len(served(name)) for name in names}
        until = time.monotonic() + within_s
        for name in names:
            again = functools.partial(lambda name: len(served(name)) > seen[name] + 1, name)
            eventually(again, until - time.monotonic(), f"{name} is served")

    want()
    observer = tenure.connect(tenure_group.endpoints)
    try:
        for _ in range(3):
            start()
        all_served_again(30.0)
        for turn in range(kills):
            killed = running.pop(served(names[turn % tenants])[-1])
            killed_at = time.monotonic()
            killed.kill()
            killed.communicate()
            all_served_again(within_s)
            took_s.append(time.monotonic() - killed_at)
            start()
            gone = names.pop(0)
            names.append(f"tenant-{tenants + turn}")
            want()
            all_served_again(20.0)
            free = functools.partial(lambda name: observer.state(name).status == "free", f"supervisor/{gone}")
            eventually(free, 20.0, f"{gone} is released")
            runs = len(served(gone))
            eventually(lambda at=killed_at + pause_s: time.monotonic() >= at, pause_s + 10.0, "the next kill is due")  # type: ignore[misc]
            assert len(served(gone)) <= runs + 1, f"{gone} is no longer wanted"
        sys.stdout.write(f"all were served again after {min(took_s):.2f} to {max(took_s):.2f} s\n")
        assert max(took_s) <= within_s
        assert not (tmp_path / "overlap").exists(), (tmp_path / "overlap").read_text()
    finally:
        observer.close()
        for process in running.values():
            process.kill()
            process.communicate()

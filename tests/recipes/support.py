"""Kills real ``Supervisor`` processes, and checks who serves each tenant."""

from __future__ import annotations

import functools
import subprocess
import sys
import time
from pathlib import Path

import tenure
from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import NodeGroup

LEASE_S = 4.0


def kill_supervisors(tenure_group: NodeGroup, tmp_path: Path, tenants: int, kills: int) -> list[float]:
    """Replace a process and a tenant ``kills`` times. Return how long it took until all tenants were served again."""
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
        process = subprocess.Popen([*program, str(LEASE_S)], stdin=subprocess.PIPE, env=environ())
        running[process.pid] = process

    def served(name: str) -> list[int]:
        file = tmp_path / name
        return [int(pid) for pid in file.read_text().split()] if file.exists() else []

    def all_served_again() -> None:
        seen = {name: len(served(name)) for name in names}
        for name in names:
            again = functools.partial(lambda name: len(served(name)) > seen[name] + 1, name)
            eventually(again, 30.0, f"{name} is served")

    want()
    observer = tenure.connect(tenure_group.endpoints)
    try:
        for _ in range(3):
            start()
        all_served_again()
        for turn in range(kills):
            killed = running.pop(served(names[turn % tenants])[-1])
            killed_at = time.monotonic()
            killed.kill()
            killed.communicate()
            all_served_again()
            took_s.append(time.monotonic() - killed_at)
            start()
            gone = names.pop(0)
            names.append(f"tenant-{tenants + turn}")
            want()
            all_served_again()
            free = functools.partial(lambda name: observer.state(name).status == "free", f"supervisor/{gone}")
            eventually(free, 20.0, f"{gone} is released")
            runs = len(served(gone))
            all_served_again()
            assert len(served(gone)) <= runs + 1, f"{gone} is no longer wanted"
        assert not (tmp_path / "overlap").exists(), (tmp_path / "overlap").read_text()
    finally:
        observer.close()
        for process in running.values():
            process.kill()
            process.communicate()
    return took_s

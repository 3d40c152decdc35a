"""The documented recipe for a million tenants, as printed, on three processes of which one is killed."""

from __future__ import annotations

import contextlib
import runpy
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import tenure
from tenure.testing import FakeCoordinator
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.support import eventually
from tests.support.nodes import NodeGroup

RECIPE = examples("docs/supervisor.md")["shards"]
BROKEN_EVERY = 1001
# Each tenant has one byte of a file, to which the process that serves it writes its number.
SHOP = f"""
import logging, mmap, sys, time

logging.disable()
with open("served", "r+b") as file:
    served = mmap.mmap(file.fileno(), 0)

def tenants_in(shard, shards):
    return range(shard, len(served), shards)

def aggregate(tenant):
    if tenant % {BROKEN_EVERY} == 0:
        raise OSError("this tenant is broken")
    time.sleep(float(sys.argv[2]))
    served[tenant] = int(sys.argv[1])
"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("tenants", [5000, pytest.param(1_000_000, marks=pytest.mark.campaign)])
def test_every_tenant_is_served_also_after_a_kill(tenure_group: NodeGroup, tmp_path: Path, tenants: int) -> None:
    tenure_group.start()
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "worker.py").write_text(RECIPE)
    served = tmp_path / "served"
    served.write_bytes(bytes(tenants))
    broken = len(range(0, tenants, BROKEN_EVERY))

    def all_are_served_by(*numbers: int) -> bool:
        counts = list(map(served.read_bytes().count, numbers))
        return sum(counts) == tenants - broken and min(counts) > tenants / 4

    with contextlib.ExitStack() as stack:
        for number in "123":
            variables = {**environ(), "TENURE_CONNECT": tenure_group.endpoints}
            process = subprocess.Popen([sys.executable, "worker.py", number, "0.001"], cwd=tmp_path, env=variables)
            stack.enter_context(process)
            stack.callback(process.kill)
        eventually(lambda: all_are_served_by(1, 2, 3), 300)
        process.kill()
        eventually(lambda: all_are_served_by(1, 2), 300)


@pytest.mark.campaign
@pytest.mark.shows("O11")
def test_sigterm_does_not_wait_for_the_end_of_a_shard(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "worker.py").write_text(RECIPE)
    served = tmp_path / "served"
    served.write_bytes(bytes(1_000_000))
    variables = {**environ(), "TENURE_CONNECT": "local"}
    # A shard takes over three minutes, and its timeout is one.
    with subprocess.Popen([sys.executable, "worker.py", "1", "0.05"], cwd=tmp_path, env=variables) as process:
        try:
            eventually(lambda: 1 in served.read_bytes(), 60)
            process.terminate()
            assert process.wait(45) == 0
        finally:
            process.kill()


def test_a_shard_raises_if_every_tenant_fails(
    tenure_fake: FakeCoordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = SimpleNamespace(tenants_in=lambda shard, shards: range(4000), aggregate=Mock(side_effect=OSError("down")))
    monkeypatch.setitem(sys.modules, "shop", shop)
    (tmp_path / "worker.py").write_text(RECIPE)
    serve_shard = runpy.run_path(str(tmp_path / "worker.py"))["serve_shard"]
    with pytest.raises(OSError, match="down"), tenure.Lock(tenure_fake, "shards/7"):
        serve_shard("7", threading.Event())
    assert shop.aggregate.call_count == 10

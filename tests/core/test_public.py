"""Tests for the public names of ``tenure``, including their docstrings and doctests."""

from __future__ import annotations

import asyncio
import doctest
import importlib
import inspect
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import tenure
from tests.support.nodes import free_ports
from tests.support.project_files import ROOT, files, module_of, read
from tests.support.pyright import rejected_lines


def modules_with_examples() -> list[str]:
    return [module_of(name) for name in files("cluster", "src") if ">>> " in read(name)]


@pytest.mark.parametrize("name", modules_with_examples())
def test_examples_run(name: str) -> None:
    if name.startswith("tenure.integrations."):
        pytest.importorskip(name, exc_type=ImportError)
    result = doctest.testmod(importlib.import_module(name))
    assert result.attempted
    assert not result.failed


def test_there_are_examples() -> None:
    assert {"tenure", "tenure.testing", "tenure._coordinator"} <= set(modules_with_examples())


def test_star_import_provides_every_public_name() -> None:
    found: dict[str, object] = {}
    exec("from tenure import *", found)
    assert "LeaderElector" in found
    assert found.keys() - {"__builtins__"} == set(dir(tenure))


def test_dir_lists_the_exported_names() -> None:
    assert dir(tenure) == sorted(vars(tenure)["__all__"])


def test_library_works_without_the_raft_backend() -> None:
    script = """
import importlib, pkgutil, sys
sys.modules["tenure.cluster"] = None
import tenure, tenure.aio, tenure.electors, tenure.fencing
import tenure.integrations, tenure.jobs, tenure.recipes, tenure.strategic
for found in pkgutil.iter_modules(tenure.integrations.__path__):
    try:
        importlib.import_module(f"tenure.integrations.{found.name}")
    except ImportError as error:
        assert "cluster" not in str(error) + str(error.__cause__), error
from tests.contract.support_backend import plain
with plain() as coordinator:
    elector = tenure.LeaderElector(coordinator)
    tokens = lambda: [tenure.assert_leader(name).token for name in "ab"]
    print(elector.run_if_leader("a", elector.run_if_leader, "b", tokens))
    try:
        coordinator.members.list()
    except tenure.UsageError as error:
        print(error.detail)
"""
    found = subprocess.run(
        [sys.executable, "-c", script], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True, timeout=60
    )
    assert found.stdout == "[1, 1]\nmembers is not supported on a plain backend\n"


@pytest.mark.shows("N6")
def test_pyright_finds_the_public_names_after_import_tenure(tmp_path: Path) -> None:
    names = ["jobs.Run", "errors.LossReason", "types.Record", "strategic.Strategy", "observe.History", "fencing.fence"]
    names += dir(tenure)
    names += [f"aio.{name}" for name in dir(tenure.aio)]
    lines = ["import tenure", "print(tenure.misspelled)", "lease: tenure.aio.Lease"]
    lines += [f"print(tenure.{name})" for name in names]
    assert rejected_lines("\n".join(lines), tmp_path) == {2}


def test_every_public_name_has_docstring() -> None:
    assert not [name for name in dir(tenure) if not inspect.getdoc(getattr(tenure, name))]


def test_aio_connect_and_join_match_blocking_signatures() -> None:
    for name in ("connect", "join"):
        blocking, async_version = getattr(tenure, name), getattr(tenure.aio, name)
        assert inspect.signature(async_version).parameters == inspect.signature(blocking).parameters


def test_the_raft_engine_is_imported_only_when_a_node_starts() -> None:
    script = "import sys, tenure\nwith tenure.local() as c, c.acquire('job'): print('pysyncobj' in sys.modules)"
    found = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=60)
    assert found.stdout.strip() == "False"


def test_aio_join_and_close_do_not_block_event_loop() -> None:
    async def main() -> object:
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"
        async with (
            await tenure.aio.join(address, single=True, ephemeral=True, ready_timeout=20) as node,
            await tenure.aio.connect(address) as client,
        ):
            lease = await node.acquire("job")
            assert lease is not None
            assert await client.acquire("job") is None
            return await lease.release()

    assert asyncio.run(main()) is True


def test_connect_and_join_reject_invalid_arguments() -> None:
    calls: list[Callable[[], object]] = [
        lambda: tenure.join("127.0.0.1:7101"),
        lambda: tenure.join("nowhere", single=True),
        lambda: tenure.join("127.0.0.1:7101", ["127.0.0.1:7102"], durability="perhaps"),  # type: ignore[arg-type]
        lambda: tenure.connect(""),
        lambda: tenure.connect("127.0.0.1"),
        lambda: tenure.connect("127.0.0.1:7101", timeout=0),
    ]
    for call in calls:
        with pytest.raises(tenure.UsageError):
            call()


def test_error_detail_ending_in_period_gets_no_second_period() -> None:
    assert str(tenure.Unavailable("Connection refused.", "try again")) == "Connection refused. try again"

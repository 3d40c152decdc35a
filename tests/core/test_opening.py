"""``connect``, ``join`` and ``local`` can be used in the same ways."""

from __future__ import annotations

import asyncio
import functools
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.integrations._environment import connect_as_configured
from tests.support.nodes import free_ports


@pytest.fixture(params=["local", "connect to local", "connect to a store", "connect to a node", "join"])
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    match request.param:
        case "local":
            yield tenure.aio.local
        case "connect to local":
            yield functools.partial(tenure.aio.connect, "local")
        case "connect to a store":
            yield functools.partial(tenure.aio.connect, f"sqlite:///{tmp_path}/tenure.db")
        case "connect to a node":
            with tenure.join(address, single=True, ephemeral=True):
                yield functools.partial(tenure.aio.connect, address)
        case "join":
            yield functools.partial(tenure.aio.join, address, single=True, ephemeral=True)


@pytest.mark.shows("M16")
@pytest.mark.parametrize("awaited", [False, True])
def test_async_with_opens_a_named_coordinator_and_closes_it(start: Callable[..., Any], awaited: bool) -> None:
    async def main() -> None:
        opening = start(node_id="web-1")
        async with await opening if awaited else opening as coordinator:
            assert coordinator.node_id == "web-1"
            async with tenure.aio.Lock(coordinator, "order"):
                assert (await coordinator.state("order")).leader.node_id == "web-1"
        assert coordinator.closed

    asyncio.run(main())


def test_connect_can_be_a_task() -> None:
    with asyncio.run(tenure.aio.connect("local")).blocking as coordinator:
        assert coordinator.ready()


def test_connect_refuses_an_invalid_node_id_at_once(tmp_path: Path) -> None:
    with pytest.raises(tenure.UsageError, match="node_id"):
        tenure.connect(f"sqlite:///{tmp_path}/tenure.db", node_id="", wait=False)


def test_node_id_is_a_setting() -> None:
    with connect_as_configured({"CONNECT": "local", "NODE_ID": "web-1"}) as coordinator:
        assert coordinator.node_id == "web-1"


def test_import_on_windows_names_the_supported_systems() -> None:
    program = "import sys; sys.platform = 'win32'; import tenure"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "ImportError: tenure needs Linux, macOS or WSL" in ended.stderr

"""The coordinators and forms that every test of the contract runs against.

Tests share their coordinators and Raft groups, so each uses names of its own. ``-k client`` runs one kind of coordinator only.

A test names the promises that it needs with the mark ``needs``. A test without the mark also runs on a backend that promises nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import tenure
from tests.contract.support_backend import PlainBackend, plain
from tests.contract.support_forms import (
    Asyncio,
    Blocking,
    Form,
    Futures,
    LoopThread,
    ThreadCall,
    Threads,
)
from tests.contract.support_strategic import StrategicAsyncio, StrategicBlocking
from tests.support_cluster import NodeGroup, free_ports

_names = itertools.count(1)


class Coordinators(NamedTuple):
    """Two coordinators of one raft group: of different nodes or clients, if there are several. ``endpoints``: its sockets."""

    kind: str
    one: Any
    other: Any
    endpoints: str = ""


@contextlib.contextmanager
def _local(directory: Path) -> Iterator[Coordinators]:
    with tenure.local() as coordinator:
        yield Coordinators("local", coordinator, coordinator)


@contextlib.contextmanager
def _embedded(directory: Path) -> Iterator[Coordinators]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with contextlib.ExitStack() as stack:
        # A node is ready when there is a majority, so the three start at the same time.
        starting = [ThreadCall(_joiner(address, addresses, directory)) for address in addresses]
        nodes = [stack.enter_context(call.result(30.0)) for call in starting]
        leader = nodes[0].status().leader
        nodes.sort(key=lambda node: node.status().node_id != leader)
        yield Coordinators("embedded", nodes[0], nodes[1], ",".join(addresses))


def _joiner(address: str, addresses: list[str], directory: Path) -> Any:
    data_dir = directory / address.replace(":", "-")
    return lambda: tenure.join(address, addresses, data_dir=str(data_dir), durability="process")


@contextlib.contextmanager
def _client(group: NodeGroup) -> Iterator[Coordinators]:
    with tenure.connect(group.endpoints) as one, tenure.connect(group.endpoints) as other:
        yield Coordinators("client", one, other, group.endpoints)


@contextlib.contextmanager
def _plain(directory: Path) -> Iterator[Coordinators]:
    with plain() as coordinator:
        yield Coordinators("plain", coordinator, coordinator)


@contextlib.contextmanager
def _store(directory: Path) -> Iterator[Coordinators]:
    url = f"memory://{directory.name}"
    with tenure.connect(url) as one, tenure.connect(url) as other:
        yield Coordinators("store", one, other, url)


_MAKERS = {"plain": _plain, "store": _store, "local": _local, "embedded": _embedded}


@pytest.fixture(scope="module", params=[*_MAKERS, "client"])
def ways(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Coordinators]:
    """Closed after each module. Otherwise the leases that tests leave behind would log warnings during unrelated tests."""
    kind: str = request.param
    opened = (
        _client(request.getfixturevalue("tenure_group"))
        if kind == "client"
        else _MAKERS[kind](tmp_path_factory.mktemp(kind))
    )
    with opened as made:
        yield made
        made.one.close(limit=0)
        made.other.close(limit=0)


@pytest.fixture(scope="session")
def loop_thread() -> Iterator[LoopThread]:
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture
def aio(loop_thread: LoopThread) -> Asyncio:
    """The asyncio form, for what only tasks can do."""
    return Asyncio(loop_thread.loop)


PLAIN: dict[str, type[Form]] = {"blocking": Blocking, "future": Futures, "thread": Threads}
FORMS = ("blocking", "asyncio", "future", "thread")
STRATEGIC_FORMS = ("strategic-blocking", "strategic-asyncio")
# An embedded coordinator is the client with another connector. These files show that it works, each in one form.
_ON_EMBEDDED = {
    "test_rules.py": "blocking",
    "test_leases.py": "asyncio",
    "test_revoke.py": "blocking",
    "test_watch.py": "asyncio",
}
# The forms differ for a backend only in how callers give up.
_ALL_FORMS_ON_STORE = ("test_cancellation.py", "test_watch.py")


@pytest.fixture(params=["blocking", "asyncio"])
def form(request: pytest.FixtureRequest, loop_thread: LoopThread) -> Form:
    """A form by its name. Two forms are enough for what only the coordinator decides."""
    return made_form(request.param, loop_thread.loop)


def made_form(which: str, loop: asyncio.AbstractEventLoop) -> Form:
    if which in STRATEGIC_FORMS:
        return StrategicBlocking() if which == "strategic-blocking" else StrategicAsyncio(loop)
    return Asyncio(loop) if which == "asyncio" else PLAIN[which]()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out combinations that show nothing new. Futures and threads have no ``leading`` of their own."""
    spared = [item for item in items if _is_spared(item)]
    if spared:
        config.hook.pytest_deselected(items=spared)
        gone = set(spared)
        items[:] = [item for item in items if item not in gone]


def _is_spared(item: pytest.Item) -> bool:
    params = getattr(getattr(item, "callspec", None), "params", {})
    form, ways = str(params.get("form", "")), params.get("ways")
    needs = [promise for mark in item.iter_markers("needs") for promise in mark.args] + ["candidates"] * (
        form in STRATEGIC_FORMS
    )
    if ways == "plain" and not all(getattr(PlainBackend.promises, promise) for promise in needs):
        return True
    # A store that wakes its waiters serves them in order while they all live, so it passes the tests of ``fair_queue``.
    if ways == "store" and ({"hand_over", "global_order", "raft_group"} & set(needs)):
        return True
    if (
        ways == "store"
        and form not in ("", "blocking", "strategic-blocking")
        and item.path.name not in _ALL_FORMS_ON_STORE
    ):
        return True
    if ways == "embedded" and _ON_EMBEDDED.get(item.path.name) != form:
        return True
    return form in ("future", "thread") and "leading" in item.name


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A name that no other test uses."""
    return f"{re.sub(r'[^A-Za-z0-9_]', '-', request.node.originalname)[:80]}/{next(_names)}"

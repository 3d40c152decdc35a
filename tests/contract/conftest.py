"""Fixtures that run each contract test against every kind of coordinator and every form of the API.

A form is one way to call the API: blocking, asyncio, futures or threads. Tests share coordinators and Raft groups, so
each test uses its own lease names. Use ``-k client``, for example, to select one kind of coordinator.

The ``needs`` mark lists the optional backend features that a test requires. A test without the mark also runs on a
minimal backend that has none of them.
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
from tests.support.nodes import NodeGroup, free_ports

_names = itertools.count(1)


class CoordinatorPair(NamedTuple):
    """Two coordinators connected to the same backend, and the ``endpoints`` for opening more connections.

    Where possible, the two are separate nodes or clients. Otherwise they are the same object.
    """

    kind: str
    one: Any
    other: Any
    endpoints: str = ""


@contextlib.contextmanager
def _local(directory: Path) -> Iterator[CoordinatorPair]:
    with tenure.local() as coordinator:
        yield CoordinatorPair("local", coordinator, coordinator)


@contextlib.contextmanager
def _embedded(directory: Path) -> Iterator[CoordinatorPair]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with contextlib.ExitStack() as stack:
        # ``join`` blocks until a majority is up, so the three nodes must start concurrently.
        starting = [ThreadCall(_joiner(address, addresses, directory)) for address in addresses]
        nodes = [stack.enter_context(call.result(30.0)) for call in starting]
        leader = nodes[0].status().leader
        nodes.sort(key=lambda node: node.status().node_id != leader)
        yield CoordinatorPair("embedded", nodes[0], nodes[1], ",".join(addresses))


def _joiner(address: str, addresses: list[str], directory: Path) -> Any:
    data_dir = directory / address.replace(":", "-")
    return lambda: tenure.join(address, addresses, data_dir=str(data_dir), durability="process")


@contextlib.contextmanager
def _client(group: NodeGroup) -> Iterator[CoordinatorPair]:
    with tenure.connect(group.endpoints) as one, tenure.connect(group.endpoints) as other:
        yield CoordinatorPair("client", one, other, group.endpoints)


@contextlib.contextmanager
def _plain(directory: Path) -> Iterator[CoordinatorPair]:
    with plain() as coordinator:
        yield CoordinatorPair("plain", coordinator, coordinator)


@contextlib.contextmanager
def _store(directory: Path) -> Iterator[CoordinatorPair]:
    url = f"memory://{directory.name}"
    with tenure.connect(url) as one, tenure.connect(url) as other:
        yield CoordinatorPair("store", one, other, url)


_MAKERS = {"plain": _plain, "store": _store, "local": _local, "embedded": _embedded}


@pytest.fixture(scope="module", params=[*_MAKERS, "client"])
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CoordinatorPair]:
    """Provide two coordinators of each kind.

    They are closed after each module, because leftover leases would otherwise log warnings during unrelated tests.
    """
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
    """Provide the asyncio form, for tests of behavior that is specific to tasks."""
    return Asyncio(loop_thread.loop)


PLAIN: dict[str, type[Form]] = {"blocking": Blocking, "future": Futures, "thread": Threads}
FORMS = ("blocking", "asyncio", "future", "thread")
STRATEGIC_FORMS = ("strategic-blocking", "strategic-asyncio")
# An embedded coordinator differs from a client only in its connector, so a few files in one form each are enough.
_ON_EMBEDDED = {
    "test_rules.py": "blocking",
    "test_leases.py": "asyncio",
    "test_revoke.py": "blocking",
    "test_watch.py": "asyncio",
}
# To a backend, the forms differ only in how calls are cancelled, so most files run on a store in the blocking form.
_ALL_FORMS_ON_STORE = ("test_cancellation.py", "test_watch.py")


@pytest.fixture(params=["blocking", "asyncio"])
def form(request: pytest.FixtureRequest, loop_thread: LoopThread) -> Form:
    """Provide the blocking and asyncio forms, which are enough for behavior that does not depend on the elector."""
    return make_form(request.param, loop_thread.loop)


def make_form(which: str, loop: asyncio.AbstractEventLoop) -> Form:
    if which in STRATEGIC_FORMS:
        return StrategicBlocking() if which == "strategic-blocking" else StrategicAsyncio(loop)
    return Asyncio(loop) if which == "asyncio" else PLAIN[which]()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect combinations of backend and form that are redundant or unsupported.

    Tests with "leading" in their name do not run in the future and thread forms, which have no separate ``leading``.
    """
    deselected = [item for item in items if _is_deselected(item)]
    if deselected:
        config.hook.pytest_deselected(items=deselected)
        gone = set(deselected)
        items[:] = [item for item in items if item not in gone]


def _is_deselected(item: pytest.Item) -> bool:
    params = getattr(getattr(item, "callspec", None), "params", {})
    form, pair = str(params.get("form", "")), params.get("pair")
    needs = [promise for mark in item.iter_markers("needs") for promise in mark.args] + ["candidates"] * (
        form in STRATEGIC_FORMS
    )
    if pair == "plain" and not all(getattr(PlainBackend.promises, promise) for promise in needs):
        return True
    # A store that notifies its waiters serves them in order unless one dies, so it passes the ``fair_queue`` tests.
    if pair == "store" and ({"hand_over", "global_order", "raft_group"} & set(needs)):
        return True
    if (
        pair == "store"
        and form not in ("", "blocking", "strategic-blocking")
        and item.path.name not in _ALL_FORMS_ON_STORE
    ):
        return True
    if pair == "embedded" and _ON_EMBEDDED.get(item.path.name) != form:
        return True
    return form in ("future", "thread") and "leading" in item.name


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Provide a lease name that no other test uses."""
    return f"{re.sub(r'[^A-Za-z0-9_]', '-', request.node.originalname)[:80]}/{next(_names)}"

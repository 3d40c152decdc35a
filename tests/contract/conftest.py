"""Fixtures that run each contract test on Raft, on the memory store, on PostgreSQL and on Redis.

A form is one way to call the API: blocking, asyncio, futures or threads. Tests share coordinators and Raft groups, so
each test uses its own lease names. Use ``-k client``, for example, to select one kind of coordinator.

The ``needs`` mark lists the optional backend features that a test requires. A test without the mark also runs on a
minimal backend that has none of them.

A test in which a lease must first be valid and then expire uses ``tenure_fake`` instead, whose clock it controls.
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
from tests.contract.support_backend import plain
from tests.contract.support_forms import (
    TIMEOUT_S,
    Asyncio,
    Blocking,
    Form,
    Futures,
    LoopThread,
    ThreadCall,
    Threads,
)
from tests.contract.support_strategic import StrategicAsyncio, StrategicBlocking
from tests.stores.support_accounts import postgresql_account, redis_account
from tests.stores.support_memory import run
from tests.stores.support_postgresql import DurablePostgres
from tests.stores.support_servers import Redis
from tests.support.nodes import free_ports

STORES = ("memory", "postgresql", "redis")
_names = itertools.count(1)


class CoordinatorPair(NamedTuple):
    """Two coordinators connected to the same backend, and the ``endpoints`` for opening more connections.

    Where possible, the two are separate nodes or clients. Otherwise they are the same object.
    """

    one: Any
    other: Any
    endpoints: str = ""


@contextlib.contextmanager
def _embedded(directory: Path) -> Iterator[CoordinatorPair]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with contextlib.ExitStack() as stack:
        # ``join`` blocks until a majority is up, so the three nodes must start concurrently.
        starting = [ThreadCall(_joiner(address, addresses, directory)) for address in addresses]
        nodes = [stack.enter_context(call.result(30.0)) for call in starting]
        leader = nodes[0].status().leader
        nodes.sort(key=lambda node: node.status().node_id != leader)
        yield CoordinatorPair(nodes[0], nodes[1], ",".join(addresses))


def _joiner(address: str, addresses: list[str], directory: Path) -> Any:
    data_dir = directory / address.replace(":", "-")
    return lambda: tenure.join(address, addresses, data_dir=str(data_dir), durability="process")


@pytest.fixture(scope="session")
def postgresql_url() -> Iterator[str]:
    with DurablePostgres().running() as server:
        yield postgresql_account(server)


@pytest.fixture(scope="session")
def redis_server() -> Iterator[Redis]:
    with Redis("appendonly yes").running() as server:
        yield server


def _endpoints(kind: str, request: pytest.FixtureRequest) -> str:
    if kind == "client":
        return str(request.getfixturevalue("tenure_group").endpoints)
    namespace = f"contract{next(_names)}"
    if kind == "memory":
        return f"memory://{namespace}"
    # The grace period limits ``remaining()``, so it exceeds every lease time here. Skip it, as ``tenure init`` does.
    query = f"?namespace={namespace}&grace=300"
    if kind == "redis":
        server = request.getfixturevalue("redis_server")
        url = redis_account(server, server.url + query)
    else:
        url = request.getfixturevalue("postgresql_url") + query
    with tenure.connect(url) as coordinator:
        run(coordinator, lambda backend: backend.grace.skip())
    return url


@pytest.fixture(scope="module", params=["plain", "local", "embedded", "client", *STORES])
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CoordinatorPair]:
    """Provide two coordinators of each kind.

    They are closed after each module, because leftover leases would otherwise log warnings during unrelated tests.
    """
    kind: str = request.param
    with contextlib.ExitStack() as stack:
        if kind == "embedded":
            made = stack.enter_context(_embedded(tmp_path_factory.mktemp(kind)))
        elif kind in ("plain", "local"):
            coordinator = stack.enter_context(plain() if kind == "plain" else tenure.local())
            made = CoordinatorPair(coordinator, coordinator)
        else:
            endpoints = _endpoints(kind, request)
            one, other = (stack.enter_context(tenure.connect(endpoints, timeout=TIMEOUT_S)) for _ in range(2))
            made = CoordinatorPair(one, other, endpoints)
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
# To a backend, the forms differ only in how calls are cancelled, so only ``local`` runs every form in every file.
_ASYNCIO_EVERYWHERE = ("test_cancellation.py", "test_watch.py")
# These files test the code above the backend, so the quick tier does not repeat them on a store.
_ELECTOR_FILES = ("test_listeners.py", "test_rules.py")


@pytest.fixture(params=["blocking", "asyncio"])
def form(request: pytest.FixtureRequest, loop_thread: LoopThread) -> Form:
    """Provide the blocking and asyncio forms, which are enough for behavior that does not depend on the elector."""
    return make_form(request.param, loop_thread.loop)


def make_form(which: str, loop: asyncio.AbstractEventLoop) -> Form:
    if which in STRATEGIC_FORMS:
        return StrategicBlocking() if which == "strategic-blocking" else StrategicAsyncio(loop)
    return Asyncio(loop) if which == "asyncio" else PLAIN[which]()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the combinations of backend and form that are unsupported or redundant, and mark the slow ones."""
    deselected = set()
    for item in items:
        params = getattr(getattr(item, "callspec", None), "params", {})
        if item.path.parent != Path(__file__).parent or "pair" not in params:
            continue
        kind, form = params["pair"], params.get("form", "")
        if not _is_supported(item, kind, form) or _is_redundant(item.path.name, kind, form):
            deselected.add(item)
        elif not _may_be_quick(item.path.name, kind, form):
            item.add_marker(pytest.mark.full)
    config.hook.pytest_deselected(items=list(deselected))
    items[:] = [item for item in items if item not in deselected]


def _is_supported(item: pytest.Item, kind: str, form: str) -> bool:
    if form in ("future", "thread") and "leading" in item.name:
        return False  # These electors have no ``leading`` of their own.
    needs = {promise for mark in item.iter_markers("needs") for promise in mark.args}
    if kind == "plain":
        return item.path.name != "test_index.py" and not needs
    # A store that notifies its waiters serves them in order unless one dies, so it passes the ``fair_queue`` tests.
    return kind not in STORES or not needs & {"global_order", "raft_group"}


def _is_redundant(file: str, kind: str, form: str) -> bool:
    if kind == "embedded":
        return form != _ON_EMBEDDED.get(file)
    # Revoking needs a second connection, which ``local`` does not offer.
    if kind == "local" or (kind, file) == ("memory", "test_revoke.py"):
        return False
    if form == "asyncio":
        # A client can send a blocking call from the caller's thread, so an asyncio call takes a different path.
        return kind != "client" and file not in _ASYNCIO_EVERYWHERE
    return form not in ("", "blocking", "strategic-blocking")


def _may_be_quick(file: str, kind: str, form: str) -> bool:
    if kind == "local":
        return form in ("", "asyncio") or (file == "test_rules.py" and form in ("future", "thread"))
    if kind == "memory":
        return form in ("", "blocking") and file not in _ELECTOR_FILES
    return (kind, file) == ("embedded", "test_rules.py")


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Provide a lease name that no other test uses."""
    return f"{re.sub(r'[^A-Za-z0-9_]', '-', request.node.originalname)[:80]}/{next(_names)}"

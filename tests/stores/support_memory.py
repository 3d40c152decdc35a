"""Fixtures and helpers for tests on the memory store."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.stores import FIRST_EPOCH, Seen, lookup
from tenure.stores.backend import StoreBackend
from tenure.stores.index import MemoryIndex
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.rules.bodies import NameBody
from tenure.stores.rules.documents import Draft
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.requests import Rule
from tenure.stores.runner import StoreLoop

_urls = (f"memory://backend-{number}" for number in itertools.count())
real_swap = MemoryStore.swap


@pytest.fixture
def url() -> str:
    return next(_urls)


@pytest.fixture
def coordinator(url: str) -> Iterator[tenure.Coordinator]:
    opened = tenure.connect(url, timeout=30)
    yield opened
    opened.close(limit=0)


@pytest.fixture
def lose_writes(url: str, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that simulates data loss by emptying the store and starting a new epoch.

    The fixture also disables notifications, so holders only find out through their own requests.
    """
    epochs, read = [FIRST_EPOCH], MemoryStore.read
    monkeypatch.setattr(MemoryStore, "read", lambda *args: read(*args)._replace(epoch=epochs[-1]))

    def lose_writes() -> None:
        table = MemoryStore(url, lookup.NAMESPACE)._table
        with table.lock:
            table.documents.clear()
            table.index = MemoryIndex()
            epochs.append(str(len(epochs)))

    monkeypatch.setattr(StoreLoop, "listen", lambda _: None)
    return lose_writes


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew long leases as often as very short ones, on every store."""
    monkeypatch.setattr(LeaseRules, "renew_every_s", lambda *_: 0.05)


@pytest.fixture
def leases_outlast_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a short grace period from shortening the leases. This is only safe if the store loses no leases."""
    monkeypatch.setattr(Grace, "trust_s", lambda *_: math.inf)


def epoch_began(coordinator: tenure.Coordinator) -> float:
    """Return when the store's current epoch began, as far as this coordinator has recorded it."""
    backend: Any = coordinator._backend
    return float(backend.grace.root.began)


def held(coordinator: tenure.Coordinator, name: str = "job", **options: Any) -> tenure.Lease:
    lease = coordinator.acquire(name, **options)
    assert lease is not None
    return lease


def run(coordinator: tenure.Coordinator, rule: Callable[[StoreBackend], Rule[Any]]) -> Any:
    backend = coordinator._backend
    assert isinstance(backend, StoreBackend)
    return backend.run(backend.task("test", lambda _: rule(backend), 30.0))


def expire_soon(coordinator: tenure.Coordinator) -> None:
    """Shorten the stored leases of ``job``. A lease that started out short could expire too early on a busy machine."""
    backend: Any = coordinator._backend

    def edit(draft: Draft[NameBody]) -> None:
        draft.body.holders = tuple(each._replace(stamp=backend.documents.stamp(0.1)) for each in draft.body.holders)

    run(coordinator, lambda _: backend._rules.names.change("job", edit))


def lose_next_response(
    monkeypatch: pytest.MonkeyPatch, prefix: str, meanwhile: Callable[[], object] = lambda: None
) -> None:
    """Apply the next swap of a key with this prefix, but raise a connection error instead of returning its result."""

    def swap(store: MemoryStore, key: str, *rest: Any) -> tuple[bool, Seen]:
        answer = real_swap(store, key, *rest)
        if answer[0] and key.startswith(prefix):
            monkeypatch.setattr(MemoryStore, "swap", real_swap)
            meanwhile()
            raise ConnectionResetError
        return answer

    monkeypatch.setattr(MemoryStore, "swap", swap)

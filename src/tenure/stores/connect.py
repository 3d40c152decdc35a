"""Opens a coordinator on a store, and prepares or examines a store for an operator."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import NamedTuple

from tenure.core.coordinator import Coordinator
from tenure.core.errors import Indeterminate
from tenure.core.promises import Promises
from tenure.core.runtime import logs
from tenure.core.runtime.env import check_threads
from tenure.core.runtime.processes import can_meet, own_mark
from tenure.stores.backend import StoreBackend
from tenure.stores.lookup import Target
from tenure.stores.rules.bodies import RootBody
from tenure.stores.rules.requests import Rule
from tenure.stores.tasks import Task


class Findings(NamedTuple):
    """What one contact showed.

    Attributes:
        clock_ahead_s: by how much the store's clock is ahead of this machine's.
        root: describes the last event in which the store may have lost writes.
    """

    promises: Promises
    grants_in_s: float
    clock_ahead_s: float
    root: RootBody


@contextlib.contextmanager
def _contact(target: Target, timeout_s: float) -> Iterator[StoreBackend]:
    """A backend for a moment. No thread is left afterwards, so the program may fork next."""
    backend = StoreBackend(target, timeout_s)
    try:
        yield backend
    finally:
        backend.close(0.0)
        logs.flush()


def examine(target: Target, timeout_s: float) -> Findings:
    """Connect, create what is missing, and disconnect."""
    with _contact(target, timeout_s) as backend:

        def rule(task: Task[Findings]) -> Rule[Findings]:
            grants_in_s = yield from backend.grace.left()
            return Findings(
                backend.promises,
                grants_in_s,
                backend.documents.store_time() - backend.documents.wall(),
                backend.grace.root,
            )

        return backend.run(backend.task("connect", rule, timeout_s))


def prepare(target: Target, timeout_s: float) -> Findings:
    """``tenure init``: create what is missing. If no lease is held, set ``grace``, and skip the first grace period."""
    with _contact(target, timeout_s) as backend:
        leases, _ = backend.run(backend.leases(b"", None, timeout_s))
        if not leases:
            backend.run(backend.task("init", lambda _: backend.grace.skip(), timeout_s))
    return examine(target, timeout_s)


def remove(target: Target, timeout_s: float) -> None:
    """Delete a namespace that nobody uses any more."""
    with contextlib.closing(target.store()) as store:
        try:
            store.open(timeout_s)
            store.clear(timeout_s)
        except Exception as error:
            raise Indeterminate(
                f"the namespace {target.namespace} may be left: {target.redact(str(error))}", "delete it by hand"
            ) from None


def _marked(target: Target) -> bool:
    """Mark this process if others can be its witnesses. Every process that it starts from now on inherits the mark."""
    if not (target.provider.between_processes and can_meet()):
        return False
    own_mark()
    return True


def _open(target: Target, timeout_s: float, known: Promises | None) -> StoreBackend:
    backend = StoreBackend(target, timeout_s, known, witness=_marked(target))
    backend.end_when_forgotten()
    return backend


def connect(target: Target, timeout_s: float, wait: bool) -> Coordinator:
    """See ``tenure.connect``."""
    check_threads()
    target.store().close()
    known = examine(target, timeout_s).promises if wait else None
    _marked(target)
    return Coordinator(None, functools.partial(_open, target, timeout_s, known))

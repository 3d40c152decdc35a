"""Helpers that use a backend's index directly."""

from __future__ import annotations

from typing import Any

import tenure
from tenure.core.backend import Write
from tenure.core.index import Position

TIMEOUT_S = 30.0


def call(coordinator: tenure.Coordinator, method: str, *arguments: object) -> Any:
    backend = coordinator._backend
    return backend.run(getattr(backend, method)(*arguments, TIMEOUT_S))


def put(coordinator: tenure.Coordinator, key: str, position: Position, **fields: Any) -> None:
    call(coordinator, "write_record", Write(key.encode(), b"", None, None, position=position)._replace(**fields))

"""A blocking client for a backend's ordered index of records."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from tenure.core.backend import Backend, Write
from tenure.core.index import INDEXED_PREFIX, NUMBER_MAX, TAKE_MAX, Indexed, Position, Taken, Want
from tests.support import eventually

TIMEOUT_S = 30.0
START = ("", 0, "")


class Client:
    """Calls one backend. All keys, queues and waiting lists get a prefix that no other test uses."""

    def __init__(self, coordinator: Any, prefix: str) -> None:
        self.backend: Backend = coordinator._backend
        self.prefix = prefix
        self.woken: list[str] = []

    def key(self, key: str) -> str:
        return f"{INDEXED_PREFIX}{self.prefix}{key}"

    def write(
        self, key: str, value: bytes | None, position: Position | None = None, expected: int | None = None
    ) -> Any:
        write = Write(self.key(key).encode(), value, None, expected, position=position)
        return self.backend.run(self.backend.write_record(write, TIMEOUT_S))

    def put(self, key: str, queue: str, time: int, level: int = 0, wakes: str = "", value: bytes = b"") -> Any:
        return self.write(key, value, Position(self.prefix + queue, time, level, wakes and self.prefix + wakes))

    def want(self, queues: dict[str, int], limit: int, level: int = 0, name: str = "", wait: bool = True) -> Want:
        cutoffs = tuple((self.prefix + queue, due) for queue, due in queues.items())
        return Want(name and self.prefix + name, cutoffs, level, limit, wait)

    def take_all(self, *wants: Want) -> list[Taken]:
        return self.backend.run(self.backend.take(wants, TIMEOUT_S))

    def take(self, queues: dict[str, int], limit: int, level: int = 0, name: str = "", wait: bool = True) -> Taken:
        (taken,) = self.take_all(self.want(queues, limit, level, name, wait))
        return taken

    def keys(self, taken: Taken) -> list[str]:
        return [key.removeprefix(self.key("")) for key, _ in taken.records]

    def indexed(
        self, prefix: str = "", after: tuple[str, int, str] = START, limit: int = TAKE_MAX, level: int = NUMBER_MAX
    ) -> list[Indexed]:
        return self.backend.run(self.backend.indexed(self.prefix + prefix, after, limit, TIMEOUT_S, level))

    def places(self, rows: list[Indexed]) -> list[tuple[str, int, str]]:
        return [(row.queue.removeprefix(self.prefix), row.time, row.key.removeprefix(self.key(""))) for row in rows]

    def sizes(self, prefix: str = "") -> dict[str, tuple[int, int]]:
        found = self.backend.run(self.backend.queue_sizes(self.prefix + prefix, TIMEOUT_S))
        return {queue.removeprefix(self.prefix): size[:2] for queue, size in found.items()}

    @contextlib.contextmanager
    def listening(self) -> Iterator[Client]:
        """Collect the names of this test's waiting lists in ``woken``."""

        def woken(name: str) -> None:
            if name.startswith(self.prefix):
                self.woken.append(name.removeprefix(self.prefix))

        unsubscribe = []
        self.backend.loop.post(lambda: unsubscribe.append(self.backend.subscribe(woken)))
        eventually(lambda: unsubscribe, TIMEOUT_S)
        try:
            yield self
        finally:
            self.backend.loop.post(unsubscribe[0])

    def wait_for(self, name: str) -> None:
        eventually(lambda: name in self.woken, TIMEOUT_S)

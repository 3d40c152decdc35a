"""A counter written under a lease loses no confirmed write when real nodes are killed (E1, E6, I9, I10)."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

import tenure
import tenure.errors
from tests.support import eventually
from tests.support.nodes import NodeGroup

KEY = "counter"


class Counter:
    """Keeps incrementing a record under a lease, using compare-and-swap."""

    def __init__(self, coordinator: tenure.Coordinator, lease: tenure.Lease) -> None:
        self._records = coordinator.records
        self._lease = lease
        self._stop = threading.Event()
        self.answered = 0
        self.unknown = 0
        self.wrong: list[BaseException] = []
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Counter:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stop.set()
        self._thread.join(30)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                found = self._records.get(KEY, timeout=2.0)
                value, version = (int(found.value), found.version) if found else (0, 0)
                self._records.put(
                    KEY, str(value + 1).encode(), lease=self._lease, expected_version=version, timeout=2.0
                )
                self.answered += 1
            except tenure.Unavailable:
                continue
            except (tenure.Indeterminate, tenure.errors.VersionConflictError):
                # A write that timed out may still be applied, either before or after the next read.
                self.unknown += 1
            except BaseException as error:
                self.wrong.append(error)
                return


@pytest.mark.shows("E1", "E6", "I9")
def test_a_counter_loses_nothing_when_nodes_are_killed(tmp_path: Path) -> None:
    with (
        NodeGroup(tmp_path, options=("--durability", "process")) as group,
        tenure.connect(group.endpoints) as coordinator,
    ):
        lease = coordinator.acquire("job", lease_time=600.0)
        assert lease is not None
        with Counter(coordinator, lease) as counter:
            eventually(lambda: counter.answered > 20 or counter.wrong, 30.0, "increments")
            group.leader().kill()
            before = counter.answered
            eventually(lambda: counter.answered > before + 20 or counter.wrong, 30.0, "increments under another leader")
            for node in group.nodes:
                node.kill()
            group.start()
            before = counter.answered
            eventually(
                lambda: counter.answered > before + 20 or counter.wrong, 30.0, "increments after all were killed"
            )
        assert not counter.wrong
        found = coordinator.records.get(KEY)
        assert found is not None
        assert counter.answered <= int(found.value) <= counter.answered + counter.unknown
        assert found.token == lease.token
        # Every node must reject a write without the lease.
        for endpoint in group.endpoints.split(","):
            with tenure.connect(endpoint) as one, pytest.raises(tenure.FencedError):
                one.records.put(KEY, b"0")
        lease.release()

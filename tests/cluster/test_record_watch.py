"""A record watch sees all changes while Raft leaders are killed."""

from __future__ import annotations

import contextlib
import random
import threading
from pathlib import Path

import pytest

import tenure
import tenure.types
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.mark.shows("E1")
def test_a_watch_misses_no_record_when_leaders_are_killed(tmp_path: Path) -> None:
    rng, stop, moved = random.Random(7), threading.Event(), threading.Event()
    seen: dict[str, tenure.types.Record] = {}

    with (
        NodeGroup(tmp_path, options=("--durability", "process")) as group,
        tenure.connect(group.endpoints) as writer,
        tenure.connect(group.endpoints) as reader,
        reader.records.watch("job/") as watch,
    ):

        def write() -> None:
            while not stop.is_set():
                key = f"job/{rng.randrange(300)}"
                with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
                    if rng.randrange(3):
                        writer.records.put(key, b"%d" % rng.randrange(1000), timeout=2)
                    else:
                        writer.records.delete(key, timeout=2)

        def follow() -> None:
            for key, record in watch:
                moved.set()
                if record is None:
                    del seen[key]
                else:
                    assert key not in seen or record.version > seen[key].version
                    seen[key] = record

        threads = [threading.Thread(target=work) for work in (write, follow)]
        for thread in threads:
            thread.start()
        for _ in range(3):
            moved.clear()
            assert moved.wait(30)
            group.leader().restart()
            group.wait_ready()
        stop.set()
        threads[0].join(30)
        eventually(lambda: seen == dict(reader.records.list("job/")), 20, "the watch has seen everything")
        watch.close()
        threads[1].join(30)
        assert not threads[1].is_alive()

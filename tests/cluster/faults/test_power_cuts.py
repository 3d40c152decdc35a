"""Power cuts on real file systems, which lose what was not synced."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

import tenure
from tenure.runtime.directories import sync_directory
from tests.cluster.faults.support_group import caught_up
from tests.cluster.faults.support_power import KEEP_METADATA, KEEP_NOTHING, PoweredDisk, powered_disk
from tests.support import eventually
from tests.support.nodes import NodeGroup, NodeProcess

pytestmark = [pytest.mark.campaign, pytest.mark.parametrize("file_system", ["ext4", "xfs"])]

WITHIN_S = 120.0
WRITERS = 4
PADDING = bytes(60_000)
# Whose power is cut, after how many writes, and what the file system keeps. A segment lasts for 140 writes, and the
# longest round includes a compaction.
CUTS = [
    ("all", 20, KEEP_NOTHING),
    ("follower", 160, KEEP_METADATA),
    ("leader", 160, KEEP_NOTHING),
    ("all", 160, KEEP_METADATA),
    ("all", 1800, KEEP_NOTHING),
]

# Prints the stored number, and then each further one that the store has confirmed.
COUNTER = """
import sys, tenure
coordinator = tenure.connect(sys.argv[1], timeout=60)
stored = coordinator.records.get("counter")
first = int(stored.value) if stored else 0
print(first, flush=True)
for number in range(first + 1, first + 1 + int(sys.argv[2])):
    coordinator.records.put("counter", b"%d" % number)
    print(number, flush=True)
sys.stdin.read()
"""


def test_cut_keeps_a_synced_file_and_loses_an_unsynced_one(tmp_path: Path, file_system: str) -> None:
    """This is the control, without which the other tests could pass on a disk that loses nothing."""
    with powered_disk(tmp_path / "disk", file_system) as disk:
        with (disk.inside / "synced").open("wb", buffering=0) as file:
            file.write(PADDING)
            os.fsync(file.fileno())
        sync_directory(str(disk.inside))
        (disk.inside / "unsynced").write_bytes(b"written")
        disk.cut()
        disk.power_on()
        contents = {path.name: path.read_bytes() for path in disk.inside.iterdir() if path.is_file()}
        assert contents["synced"] == PADDING
        assert contents.get("unsynced") != b"written"


def test_disk_recognizes_only_its_own_file_system(tmp_path: Path, file_system: str) -> None:
    with powered_disk(tmp_path / "a", file_system) as disk, powered_disk(tmp_path / "b", file_system) as other:
        for path in (disk.inside, other.inside, disk.directory, Path("/")):
            descriptor = os.open(path, os.O_RDONLY)
            is_own = disk.is_own(descriptor)
            os.close(descriptor)
            assert is_own == (path == disk.inside), path


@pytest.mark.shows("U10")
def test_sqlite_store_loses_no_confirmed_write(tmp_path: Path, file_system: str) -> None:
    with powered_disk(tmp_path / "disk", file_system) as disk:
        confirmed = 0
        # The cut comes after 10 writes. A further write would sync the one before it, so some rounds make none.
        for writes in (10, 1000, 10, 1000, 10, 10):
            command = [
                *disk.prefix,
                sys.executable,
                "-c",
                COUNTER,
                f"sqlite:///{disk.directory}/tenure.db",
                str(writes),
            ]
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as counter:
                assert counter.stdout is not None
                try:
                    numbers = [int(counter.stdout.readline()) for _ in range(11)]
                    disk.cut()
                finally:
                    counter.kill()
            assert numbers[0] >= confirmed, "a confirmed write was lost"
            confirmed = numbers[-1]
            disk.power_on()


@contextlib.contextmanager
def _writing(group: NodeGroup, prefix: str) -> Iterator[list[str]]:
    """Write new records until the block ends, and collect the keys of those that were confirmed."""
    confirmed: list[str] = []
    numbers = itertools.count()
    stop = threading.Event()

    def write() -> None:
        while not stop.is_set():
            key = f"{prefix}/{next(numbers)}"
            with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
                coordinator.records.put("padding", PADDING, timeout=2)
                coordinator.records.put(key, b"", timeout=2)
                confirmed.append(key)

    with tenure.connect(group.endpoints, timeout=WITHIN_S) as coordinator, ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            yield confirmed
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def _cut_under_load(
    group: NodeGroup, disks: dict[NodeProcess, PoweredDisk], prefix: str, whose: str, writes: int, keep: int
) -> list[str]:
    """Cut the power of some nodes and restart them. Return the keys that were confirmed before the cut."""
    with _writing(group, prefix) as confirmed:
        eventually(lambda: len(confirmed) >= writes, WITHIN_S, "the group accepts writes")
        victims = group.nodes
        if whose != "all":
            victims = [group.leader() if whose == "leader" else group.followers()[0]]
        before_cut = list(confirmed)
        for node in victims:
            disks[node].cut(keep)
        for node in victims:
            node.kill()
        if whose != "all":
            count = len(confirmed) + 2 * WRITERS
            eventually(lambda: len(confirmed) > count, WITHIN_S, "the other nodes continue")
    for node in victims:
        disks[node].power_on()
        node.start()
    group.wait_ready(WITHIN_S)
    for node in group.nodes:
        eventually(partial(caught_up, group, node), WITHIN_S, f"{node.address} has caught up")
    return before_cut


@pytest.mark.shows("I9", "U11")
@pytest.mark.parametrize("durability", ["fsync", "process"])
def test_raft_group_restarts_and_keeps_what_it_promises(tmp_path: Path, file_system: str, durability: str) -> None:
    group = NodeGroup(tmp_path, options=("--durability", durability))
    with contextlib.ExitStack() as stack:
        disks = {node: stack.enter_context(powered_disk(node.data_dir, file_system)) for node in group.nodes}
        for node, disk in disks.items():
            node.prefix = disk.prefix
            node.data_dir = disk.directory / "data"
        stack.enter_context(group)
        promised: list[str] = []
        for number, (whose, writes, keep) in enumerate(CUTS):
            promised += _cut_under_load(group, disks, str(number), whose, writes, keep)
            if durability == "process" and whose == "all":
                promised.clear()
            with tenure.connect(group.endpoints, timeout=WITHIN_S) as coordinator:
                lost = [key for key in promised if coordinator.records.get(key) is None]
                assert not lost, f"cut {number} lost confirmed writes\n{group.logs()}"
                coordinator.records.put("after", b"")
        assert any("raft.compacted" in node.log() for node in group.nodes)

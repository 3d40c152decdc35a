"""Helpers that write and read journals and snapshots."""

from __future__ import annotations

import random

from tenure.cluster.storage import Durability, Entry, Storage, open_storage
from tenure.cluster.storage.replay import Segment, without_unused
from tenure.cluster.storage.snapshots import SnapshotFile
from tests.cluster.storage.random_history import Snap
from tests.simulation.virtual.disk import SimDisk
from tests.simulation.virtual.stepped import SteppedEnv

SEGMENT_BYTES = 512


def written(groups: int, *, close: bool = False) -> tuple[SimDisk, list[list[Entry]]]:
    """Write a journal in synced groups of two or three entries, and return the disk and the log after each group."""
    rng = random.Random(groups)
    drive = SimDisk(rng)
    env = SteppedEnv(drive, rng)
    storage = open_storage(env.port, "data", "fsync", segment_bytes=SEGMENT_BYTES)
    storage.meta.save(term=1)
    held: list[list[Entry]] = [[]]
    for group in range(groups):
        for _ in range(2 + group % 2):
            storage.journal.add(rng.randbytes(rng.choice((0, 5, 60))), len(storage.journal) + 1, 1)
        storage.journal.sync(lambda: held.append(storage.journal[:]))
        env.run()
    if close:
        storage.close()
    else:
        drive.crash_process()
    return drive, held


def segments_of(drive: SimDisk) -> list[Segment]:
    return without_unused([Segment(name, data) for name, data in drive.files().items() if name.startswith("journal-")])


def decode(name: str, data: bytes) -> Snap:
    drive = SimDisk()
    drive.set_file(name, data)
    return SnapshotFile(drive.mount(), name).read()


def new_storage(durability: Durability = "fsync", segment_bytes: int = 4096) -> tuple[SimDisk, SteppedEnv, Storage]:
    drive = SimDisk(random.Random(1))
    env = SteppedEnv(drive, random.Random(1))
    return drive, env, open_storage(env.port, "data", durability, segment_bytes=segment_bytes)

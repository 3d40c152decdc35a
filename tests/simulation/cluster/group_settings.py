"""The group size and the internal limits that a seed runs with."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import tenure.cluster.config
import tenure.cluster.raft
from tenure.cluster.raft import leader, snapshots
from tenure.cluster.server import batcher
from tenure.cluster.storage import open_storage


@dataclass(frozen=True)
class GroupSettings:
    """The settings of one simulated Raft group.

    Attributes:
        nodes: the number of members.
        tracks: how many faults may be active at the same time.
        compact_bytes: the log size at which the log is compacted.
        tail_bytes: how much of the log is kept after a compaction.
        piece_bytes: the size of one snapshot chunk.
        segment_bytes: the size of a journal segment.
        batch_ops: the maximum number of operations in a batch.
        queue_max: the maximum number of operations waiting for the next batch.
        append_entries: the maximum number of entries in one message to a follower.
    """

    nodes: int = 3
    tracks: int = 1
    compact_bytes: int = 64 << 20
    tail_bytes: int = 16 << 20
    piece_bytes: int = 256 << 10
    segment_bytes: int = 64 << 10
    batch_ops: int = 10_000
    queue_max: int = 262_144
    append_entries: int = 512


def drawn_settings(rng: random.Random) -> GroupSettings:
    """Choose random settings. The limits are often tiny, so that even a short run reaches them."""
    compact = rng.choice([2_000, 6_000, 20_000, 64 << 20])
    return GroupSettings(
        nodes=rng.choice([3, 3, 3, 5]),
        tracks=rng.choice([1, 2, 2, 3]),
        compact_bytes=compact,
        tail_bytes=rng.choice([0, compact // 8, compact // 2]),
        piece_bytes=rng.choice([200, 700, 256 << 10]),
        segment_bytes=rng.choice([8 << 10, 64 << 10]),
        batch_ops=rng.choice([10_000, 10_000, 2]),
        queue_max=rng.choice([262_144, 262_144, 6]),
        append_entries=rng.choice([512, 1]),
    )


@contextmanager
def applied_settings(settings: GroupSettings) -> Iterator[None]:
    """Apply these limits to all nodes that start inside this context."""
    config = partial(
        tenure.cluster.raft.RaftConfig, compact_bytes=settings.compact_bytes, tail_bytes=settings.tail_bytes
    )
    storage = partial(open_storage, segment_bytes=settings.segment_bytes)
    with ExitStack() as stack:
        stack.enter_context(patch.object(tenure.cluster.raft, "RaftConfig", config))
        stack.enter_context(patch.object(tenure.cluster.config, "open_storage", storage))
        stack.enter_context(patch.object(snapshots, "PIECE_BYTES", settings.piece_bytes))
        stack.enter_context(patch.object(leader, "APPEND_MAX_ENTRIES", settings.append_entries))
        stack.enter_context(patch.object(batcher, "BATCH_MAX_OPS", settings.batch_ops))
        stack.enter_context(patch.object(batcher, "REQUESTS_QUEUED_MAX", settings.queue_max))
        # On every start, pysyncobj scans all attributes for replicated methods. There are none, so skip the slow scan.
        stack.enter_context(patch("pysyncobj.syncobj.dir", lambda _: [], create=True))
        yield

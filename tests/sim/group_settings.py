"""What kind of system a seed plays: how many nodes, how small the limits."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import tenure.cluster.node
import tenure.cluster.raft
from tenure.cluster.raft import leader, snapshots
from tenure.cluster.server import batcher
from tenure.cluster.storage import open_storage


@dataclass(frozen=True)
class GroupSettings:
    """Attributes:
    nodes: members of the raft group.
    tracks: faults that may be under way at once.
    compact_bytes, tail_bytes: when the log is compacted, and what is kept behind a snapshot.
    piece_bytes: what one message carries of a snapshot.
    segment_bytes: size of a journal segment.
    batch_ops, queue_max: operations in one batch, and waiting for the next.
    append_entries: entries in one message to a follower.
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


def drawn_settings(rng: random.Random, nodes: int = 0) -> GroupSettings:
    """Mostly small: three nodes or five, a log of a few entries."""
    compact = rng.choice([2_000, 6_000, 20_000, 64 << 20])
    return GroupSettings(
        nodes=nodes or rng.choice([3, 3, 3, 5]),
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
    """Nodes that start meanwhile have these limits."""
    config = partial(
        tenure.cluster.raft.RaftConfig, compact_bytes=settings.compact_bytes, tail_bytes=settings.tail_bytes
    )
    storage = partial(open_storage, segment_bytes=settings.segment_bytes)
    with ExitStack() as stack:
        stack.enter_context(patch.object(tenure.cluster.raft, "RaftConfig", config))
        stack.enter_context(patch.object(tenure.cluster.node, "open_storage", storage))
        stack.enter_context(patch.object(snapshots, "PIECE_BYTES", settings.piece_bytes))
        stack.enter_context(patch.object(leader, "APPEND_MAX_ENTRIES", settings.append_entries))
        stack.enter_context(patch.object(batcher, "BATCH_MAX_OPS", settings.batch_ops))
        stack.enter_context(patch.object(batcher, "REQUESTS_QUEUED_MAX", settings.queue_max))
        # At each start the engine looks through all attributes for replicated methods. There are none, and here are many starts.
        stack.enter_context(patch("pysyncobj.syncobj.dir", lambda _: [], create=True))
        yield

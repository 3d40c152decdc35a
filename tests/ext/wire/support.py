"""Creates request queues and the readers that fill them."""

from __future__ import annotations

from tenure.cluster._wire import FrameReader, RequestQueue
from tenure.cluster.protocol.limits import FRAME_MAX_BYTES
from tests.ext.wire.frames import EPOCH


def new_queue(max_ops: int = 100, max_bytes: int = 1 << 20, queue_max: int = 1000) -> RequestQueue:
    queue = RequestQueue(1, max_ops, max_bytes, queue_max)
    queue.epoch = EPOCH
    return queue


def reader_of(queue: RequestQueue, conn_id: int = 1) -> FrameReader:
    return FrameReader(queue, conn_id, FRAME_MAX_BYTES)

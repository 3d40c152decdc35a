"""The thread that writes and syncs the journal, with real files."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import select
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.files import RealFile
from tenure.cluster.storage.disk_thread import DiskThread
from tenure.runtime.env import new_loop


class Harness:
    def __init__(self, path: Path) -> None:
        self.loop = new_loop()
        self.env = RealEnv(self.loop)
        self.work = DiskThread(self.env)
        self.path = path
        self.file = RealFile(os.open(path, os.O_RDWR | os.O_CREAT))

    def write(self, file: RealFile) -> Any:
        done = self.loop.create_future()
        self.work.write(file, b"record", 2, done.set_result)
        return self.loop.run_until_complete(done)


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path / "file")
    yield harness
    assert harness.work.stop()
    harness.file.close()
    harness.env.close()
    harness.loop.close()


def test_write_completes_while_another_thread_holds_gil(harness: Harness) -> None:
    assert harness.write(harness.file) is None
    thread: Any = harness.work._sync_thread
    # A function called through PyDLL holds the GIL while it blocks.
    poll, polled = (
        ctypes.PyDLL(None).poll,
        ctypes.create_string_buffer(struct.pack("ihh", thread.finished, select.POLLIN, 0)),
    )
    harness.work.write(harness.file, b"s", 8, print)
    assert poll(polled, 1, 20_000) == 1
    assert harness.path.read_bytes() == b"\0\0records"


def test_write_does_not_queue_behind_slow_work(harness: Harness) -> None:
    written = threading.Event()
    harness.work.submit(written.wait, lambda error: None)
    assert harness.write(harness.file) is None
    written.set()


@pytest.mark.parametrize("mode", ["rb", "wb"], ids=["the write", "the sync"])
def test_write_and_sync_errors_are_reported(harness: Harness, mode: str) -> None:
    with open(os.devnull, mode) as nothing:
        assert (harness.write(RealFile(nothing.fileno())).errno == errno.EBADF) == (mode == "rb")


def test_falls_back_to_disk_thread_when_out_of_descriptors(harness: Harness) -> None:
    with patch.object(os, "pipe", side_effect=OSError(errno.EMFILE, "Too many open files")) as pipe:
        assert harness.write(harness.file) is None
    assert pipe.called
    assert harness.path.read_bytes() == b"\0\0record"


def test_stop_waits_for_write_and_skips_callbacks(harness: Harness) -> None:
    results: list[object] = []
    before = set(threading.enumerate())
    harness.work.write(harness.file, bytes(4 << 20), 0, results.append)
    assert harness.work.stop()
    assert set(threading.enumerate()) <= before
    harness.work.write(harness.file, b"late", 4 << 20, results.append)
    harness.loop.run_until_complete(asyncio.sleep(0))
    assert (harness.file.size(), results) == (4 << 20, [])

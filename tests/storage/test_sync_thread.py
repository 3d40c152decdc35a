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
from tenure.core.runtime.env import new_loop


class Desk:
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
def desk(tmp_path: Path) -> Iterator[Desk]:
    desk = Desk(tmp_path / "file")
    yield desk
    assert desk.work.stop()
    desk.file.close()
    desk.env.close()
    desk.loop.close()


def test_a_write_ends_while_another_thread_keeps_the_interpreter(desk: Desk) -> None:
    assert desk.write(desk.file) is None
    thread: Any = desk.work._sync_thread
    # A function of a PyDLL keeps the interpreter while it waits.
    poll, polled = (
        ctypes.PyDLL(None).poll,
        ctypes.create_string_buffer(struct.pack("ihh", thread.finished, select.POLLIN, 0)),
    )
    desk.work.write(desk.file, b"s", 8, print)
    assert poll(polled, 1, 20_000) == 1
    assert desk.path.read_bytes() == b"\0\0records"


def test_a_write_does_not_queue_behind_slow_work(desk: Desk) -> None:
    written = threading.Event()
    desk.work.submit(written.wait, lambda error: None)
    assert desk.write(desk.file) is None
    written.set()


@pytest.mark.parametrize("mode", ["rb", "wb"], ids=["the write", "the sync"])
def test_the_error_of_either_call_is_reported(desk: Desk, mode: str) -> None:
    with open(os.devnull, mode) as nothing:
        assert (desk.write(RealFile(nothing.fileno())).errno == errno.EBADF) == (mode == "rb")


def test_without_descriptors_the_disk_thread_writes(desk: Desk) -> None:
    with patch.object(os, "pipe", side_effect=OSError(errno.EMFILE, "Too many open files")) as pipe:
        assert desk.write(desk.file) is None
    assert pipe.called
    assert desk.path.read_bytes() == b"\0\0record"


def test_a_stop_waits_for_the_write_and_reports_nothing(desk: Desk) -> None:
    heard: list[object] = []
    before = set(threading.enumerate())
    desk.work.write(desk.file, bytes(4 << 20), 0, heard.append)
    assert desk.work.stop()
    assert set(threading.enumerate()) <= before
    desk.work.write(desk.file, b"late", 4 << 20, heard.append)
    desk.loop.run_until_complete(asyncio.sleep(0))
    assert (desk.file.size(), heard) == (4 << 20, [])

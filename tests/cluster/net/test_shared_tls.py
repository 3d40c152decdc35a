"""A calling thread and the I/O thread share one TLS session, which only one of them may use at a time."""

from __future__ import annotations

import asyncio
import os
import random
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cluster._socket import SharedSocket
from tenure.cluster.net.self_signed import SelfSignedCertificate, SelfSignedSession
from tenure.cluster.net.tls import TlsFailure, TlsSession
from tenure.cluster.protocol.codec import frame, pack
from tests.support.nodes import NodeGroup

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs epoll"), pytest.mark.shows("Q25")]

SECRET = "a long random secret"
NUMBER = 1 << 40
QUESTION = frame(b"question")
ANSWER = pack([NUMBER, [0]])


class Link:
    """A shared socket and the node's end of it. It stands between the socket and its session, to interrupt that.

    Attributes:
        during: for "encrypt" or "receive", a function to call once, after the session has done that work.
        wakeups: how often the I/O thread was told to catch up.
    """

    Failure = TlsFailure

    def __init__(self) -> None:
        self._near: TlsSession = SelfSignedSession.dialing("node")
        self.far = SelfSignedCertificate(None).accepting()
        self._near.begin()
        self.far.receive(self._near.outgoing())
        self._near.receive(self.far.outgoing())
        self.far.receive(self._near.outgoing())
        self.during: dict[str, Callable[[], object]] = {}
        self.wakeups = 0
        ours, self.theirs = socket.socketpair()
        with ours:
            self.shared = SharedSocket(ours.fileno(), self._wake, self)
        self.theirs.settimeout(30)

    def _wake(self) -> None:
        self.wakeups += 1

    def encrypt(self, data: bytes) -> bytes:
        data = self._near.encrypt(data)
        self.during.pop("encrypt", int)()
        return data

    def receive(self, data: bytes) -> bytes:
        data = self._near.receive(data)
        self.during.pop("receive", int)()
        return data

    def ask(self, timeout_ms: int = 30_000) -> bytes | None:
        return self.shared.ask({}, NUMBER, self, QUESTION, timeout_ms)

    def answer(self, data: bytes = frame(ANSWER)) -> None:
        self.theirs.sendall(self.far.encrypt(data))

    def heard(self) -> bytes:
        return self.far.receive(self.theirs.recv(1 << 16))

    def wakes_io_thread(self) -> bool:
        return bool(select.select([self.shared.poller], [], [], 0)[0])


@pytest.fixture
def link() -> Iterator[Link]:
    made = Link()
    with made.theirs:
        yield made


def test_caller_encrypts_its_request_and_decrypts_the_reply(link: Link) -> None:
    link.answer()
    assert link.ask() == ANSWER
    assert link.heard() == QUESTION
    assert not link.wakes_io_thread()
    assert not link.wakeups


@pytest.mark.parametrize("size", [1, 1 << 14, (1 << 14) + 1, 50_000])
def test_io_thread_gets_all_of_a_reply_that_the_caller_has_begun_to_read(link: Link, size: int) -> None:
    pieces = [b"first", random.Random(size).randbytes(size), b"last"]
    for piece in pieces:
        link.answer(piece)
    assert link.ask() == b""
    received = link.shared.read() or b""
    while link.wakes_io_thread():
        received += link.shared.read() or b""
    assert received == b"".join(pieces)


def test_part_of_a_record_is_not_the_end_of_the_stream(link: Link) -> None:
    record = link.far.encrypt(b"whole")
    link.theirs.sendall(record[:-1])
    assert link.shared.read() is None
    link.theirs.sendall(record[-1:])
    assert link.shared.read() == b"whole"


@pytest.mark.parametrize("work", ["encrypt", "receive"])
def test_io_thread_writes_later_while_a_caller_uses_the_session(link: Link, work: str) -> None:
    link.answer()
    link.during[work] = lambda: link.shared.write(b"ping")
    link.ask()
    assert link.wakeups == 1
    assert link.ask() is None, "a request must not overtake it"
    link.shared.write(b"")
    assert link.heard() == QUESTION + b"ping"


def test_io_thread_reads_later_and_does_not_spin_while_a_caller_uses_the_session(link: Link) -> None:
    seen: list[object] = []
    link.answer()
    link.during["encrypt"] = lambda: seen.extend([link.shared.read(), link.wakes_io_thread()])
    assert link.ask(0) == b""
    assert seen == [None, False]
    assert link.wakes_io_thread()
    assert link.shared.read() == frame(ANSWER)


def test_caller_sends_nothing_while_the_io_thread_uses_the_session(link: Link) -> None:
    answers = []
    link.during["encrypt"] = lambda: answers.append(link.ask())
    link.shared.write(b"ping")
    assert answers == [None]
    assert link.heard() == b"ping"


def test_waiting_caller_leaves_its_reply_while_the_io_thread_uses_the_session(link: Link) -> None:
    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(link.ask)
        assert link.heard() == QUESTION
        # The tuple only lets one lambda make two calls.
        link.during["encrypt"] = lambda: (link.answer(), asking.result())  # type: ignore[func-returns-value]
        link.shared.write(b"ping")
    assert asking.result() == b""
    assert link.shared.read() == frame(ANSWER)


@pytest.mark.parametrize("work", ["encrypt", "receive"])
def test_interrupt_inside_tls_reaches_the_caller_and_ends_the_connection(link: Link, work: str) -> None:
    link.answer()
    link.during[work] = lambda: signal.raise_signal(signal.SIGINT)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            link.ask()
    finally:
        signal.signal(signal.SIGINT, before)
    assert link.wakes_io_thread()
    with pytest.raises(OSError, match="TLS: a call was interrupted"):
        link.shared.read()


def test_forged_record_ends_the_connection_without_an_error_in_the_caller(link: Link) -> None:
    record = link.far.encrypt(frame(ANSWER))
    link.theirs.sendall(record[:-1] + bytes([record[-1] ^ 1]))
    assert link.ask() == b""
    assert link.wakes_io_thread()
    # The wording depends on the version of OpenSSL.
    with pytest.raises(OSError, match=r"TLS: (.*bad record mac|record layer failure)$"):
        link.shared.read()


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[tenure.Coordinator]:
    (tmp_path / "secret").write_text(SECRET)
    options = ["--durability", "process", "--secret-file", str(tmp_path / "secret")]
    with (
        NodeGroup(tmp_path, 1, options, secret=SECRET) as group,
        tenure.connect(group.endpoints, secret=SECRET, timeout=60) as connected,
    ):
        yield connected


def lock_once(coordinator: tenure.Coordinator, name: str) -> int:
    lease = coordinator.acquire(name, lease_time=600)
    assert lease is not None
    lease.release()
    return lease.token


def test_threads_tasks_large_records_and_forks_share_a_connection(
    coordinator: tenure.Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    def lock(number: int) -> list[int]:
        # The threads end at different times, so the connection is sometimes busy and sometimes idle.
        return [lock_once(coordinator, f"thread/{number}") for _ in range(100 << number)]

    async def lock_in_task(number: int) -> None:
        for _ in range(100):
            async with tenure.aio.Lock(coordinator.aio, f"task/{number}"):
                pass

    async def tasks() -> None:
        await asyncio.gather(*map(lock_in_task, range(3)))

    def write_records() -> None:
        source = random.Random(1)
        for _ in range(60):
            value = source.randbytes(source.choice([1, 1000, 17_000, 60_000]))
            coordinator.records.put("large", value)
            record = coordinator.records.get("large")
            assert record is not None
            assert record.value == value

    def fork() -> None:
        if not (child := os.fork()):
            try:
                lock_once(coordinator, "child")
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with caplog.at_level("INFO", "tenure"), ThreadPoolExecutor(6) as pool:
            others = [pool.submit(asyncio.run, tasks()), pool.submit(write_records)]
            lockers = [pool.submit(lock, number) for number in range(4)]
            for _ in range(3):
                fork()
            tokens = [token for each in lockers for token in each.result()]
            for each in others:
                each.result()
    finally:
        sys.setswitchinterval(interval)
    assert len(set(tokens)) == 1500
    assert "TLS" not in caplog.text
    assert "protocol error" not in caplog.text


class Interrupt(BaseException):
    """Like KeyboardInterrupt, but it does not stop pytest."""


@pytest.mark.parametrize("method", ["encrypt", "receive"])
@pytest.mark.parametrize("handler", ["raises", "calls tenure"])
def test_calls_succeed_after_a_signal_handler_has_run_inside_tls(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, method: str, handler: str
) -> None:
    original = getattr(TlsSession, method)
    handled: list[bool] = []

    def interrupted(session: TlsSession, data: bytes) -> Any:
        result = original(session, data)
        if threading.current_thread() is threading.main_thread() and not handled:
            handled.append(True)
            if handler == "raises":
                raise Interrupt
            lock_once(client, "in-the-handler")
        return result

    monkeypatch.setattr(TlsSession, method, interrupted)
    client: tenure.Coordinator = request.getfixturevalue("coordinator")
    interrupts = 0
    for number in range(1000):
        try:
            lock_once(client, f"before/{number}")
        except Interrupt:
            interrupts += 1
        if handled:
            break
    assert handled, "the calling thread never used the session"
    assert interrupts == (handler == "raises")
    lock_once(client, "after")

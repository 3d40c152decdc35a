"""Tests that slow or broken log handlers in the application do not affect leases."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure._coordinator import Coordinator
from tenure.runtime import logs
from tenure.testing import free_ports
from tests.core.support_processes import run
from tests.support import eventually

WITHIN_S = 20


class Handler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


@pytest.fixture
def handler() -> Iterator[Handler]:
    """Provide a handler that collects every message logged during the test."""
    handler, root = Handler(), logging.getLogger()
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.DEBUG)
    yield handler
    root.removeHandler(handler)
    root.setLevel(level)
    assert logs.flush(WITHIN_S)


def embedded(directory: Path) -> Coordinator:
    return tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=str(directory / "node"))


@pytest.mark.parametrize("make", [lambda directory: tenure.local(), embedded], ids=["local", "embedded"])
@pytest.mark.shows("I8")
def test_blocked_log_handler_does_not_delay_loss_notification(
    make: Callable[[Path], Coordinator], handler: Handler, tmp_path: Path
) -> None:
    with make(tmp_path) as coordinator:
        lost = threading.Event()
        # Hold the handler's lock, as happens when a signal interrupts a log call or an SMTP handler hangs.
        handler.acquire()
        try:
            worker = threading.Thread(target=lambda: work(coordinator, lost), daemon=True)
            worker.start()
            worker.join(WITHIN_S)
            assert not worker.is_alive()
        finally:
            handler.release()
        assert lost.is_set()
        eventually(lambda: any(line.startswith("lease.released name=job") for line in handler.messages), WITHIN_S)


@pytest.mark.usefixtures("handler")
@pytest.mark.shows("I8")
def test_slow_log_configuration_does_not_delay_loss_notification() -> None:
    """``logging.config`` holds the module lock while creating handlers, which may block on a network connection."""
    with tenure.local() as coordinator:
        lost = threading.Event()
        with logging._lock:  # type: ignore[attr-defined]
            worker = threading.Thread(target=lambda: work(coordinator, lost), daemon=True)
            worker.start()
            worker.join(WITHIN_S)
            assert not worker.is_alive()
        assert lost.is_set()


def work(coordinator: Coordinator, lost: threading.Event) -> None:
    lease = coordinator.acquire("job")
    short = coordinator.acquire("short", lease_time=0.5)
    assert lease is not None
    assert short is not None
    # The callback runs on the I/O thread after that thread has logged its warning about the lost lease.
    short.lost.on_set(lost.set)
    assert lost.wait(WITHIN_S)
    assert lease.release()


def test_log_records_keep_order_and_drops_are_counted(
    handler: Handler, tenure_local: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatcher, logger = raft_of(tenure_local).dispatcher, logs.Logger("tenure.cluster.client.link.dispatcher")

    def log_lines(line: str) -> None:
        for number in range(100):
            logger.info(line, number)

    dispatcher.post(log_lines, "line %d")
    eventually(lambda: "line 99" in handler.messages, WITHIN_S)
    lines = [line for line in handler.messages if line.startswith("line ")]
    assert lines == [f"line {number}" for number in range(100)]

    monkeypatch.setattr(logs._threads.get(), "_max_queued", 5)
    handler.acquire()
    try:
        dispatcher.post(log_lines, "more %d")
        tenure_local.state("job")
    finally:
        handler.release()
    assert logs.flush(WITHIN_S)
    dispatcher.post(logger.info, "the last")
    eventually(lambda: "the last" in handler.messages, WITHIN_S)
    assert sum(line.startswith("more ") for line in handler.messages) < 100
    assert any(line.startswith("log.dropped records=") for line in handler.messages)


def test_log_filter_sees_each_record_once(handler: Handler) -> None:
    """Filters may be stateful or slow, so they must run only once per record and only on the logging thread."""
    threads: list[str] = []

    def once(record: logging.LogRecord) -> bool:
        threads.append(threading.current_thread().name)
        return len(threads) == 1

    logger = logs.Logger("tenure.cluster.client.of_a_test")
    logging.getLogger(logger.name).addFilter(once)
    with tenure.local() as coordinator:
        raft_of(coordinator).dispatcher.post(logger.warning, "logged")
        eventually(lambda: "logged" in handler.messages, WITHIN_S)
    assert threads == ["tenure-log"]


def test_event_loop_errors_are_logged_in_the_background_without_patching_loggers(
    tenure_local: Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    raft_of(tenure_local).dispatcher.post(lambda: asyncio.get_running_loop().call_soon(int, "not a number"))
    eventually(lambda: "not a number" in caplog.text, WITHIN_S)
    assert [record.threadName for record in caplog.records if record.name == "asyncio"] == ["tenure-log"]
    for logger in map(logging.getLogger, ("asyncio", "tenure.core.held_leases")):
        assert not logger.filters
        assert "isEnabledFor" not in vars(logger)


def test_logging_continues_after_handler_raises(
    handler: Handler, tenure_local: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def emit(record: logging.LogRecord) -> None:
        monkeypatch.undo()
        raise SystemExit

    monkeypatch.setattr(handler, "emit", emit)
    for _ in range(2):
        lease = tenure_local.acquire("job")
        assert lease is not None
        lease.release()
    eventually(lambda: handler.messages[-1:] and handler.messages[-1].startswith("lease.released"), WITHIN_S)


@pytest.mark.shows("D2", "D3")
def test_queued_log_records_are_flushed_at_exit() -> None:
    status, out, err, _ = run(
        """
        import logging
        from tenure.runtime import logs
        logging.basicConfig(level=logging.DEBUG, stream=sys.stdout, format="%(message).14s")
        logs.flush.__defaults__ = (20,)  # The limit for the flush at exit.
        def once():
            tenure.local().acquire("job").release()
        once()
        assert logs.flush(20)
        if os.fork():
            os.wait()
        else:
            sys.stdout.write("child\\n")  # One write, because the parent may still be logging.
            once()
        """
    )
    assert (status, err) == (0, "")
    parent, child = out.split("child\n")
    assert "lease.released" in parent
    assert "lease.released" in child

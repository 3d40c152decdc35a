"""Log handlers belong to the program and may be slow. No lease depends on them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tenure
from tenure.cluster.client.backend import raft_of
from tenure.core.coordinator import Coordinator
from tenure.core.runtime import logs
from tenure.testing import free_ports
from tests.core.test_processes import run
from tests.support import eventually

WITHIN_S = 20

pytestmark = pytest.mark.fast


class Handler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.said: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.said.append(record.getMessage())


@pytest.fixture
def handler() -> Iterator[Handler]:
    """Gets everything that is logged during a test."""
    handler, root = Handler(), logging.getLogger()
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    yield handler
    root.removeHandler(handler)
    root.setLevel(level)
    assert logs.flush(WITHIN_S)


def embedded(directory: Path) -> Coordinator:
    return tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=str(directory / "node"))


@pytest.mark.slow
@pytest.mark.parametrize("make", [lambda directory: tenure.local(), embedded], ids=["local", "embedded"])
@pytest.mark.shows("I8")
def test_a_blocked_log_handler_does_not_delay_the_news_of_a_loss(
    make: Callable[[Path], Coordinator], handler: Handler, tmp_path: Path
) -> None:
    with make(tmp_path) as coordinator:
        lost = threading.Event()
        # Like a signal handler that interrupted this thread while it logs, or a mail server that does not answer.
        handler.acquire()
        try:
            worker = threading.Thread(target=lambda: work(coordinator, lost), daemon=True)
            worker.start()
            worker.join(WITHIN_S)
            assert not worker.is_alive()
        finally:
            handler.release()
        assert lost.is_set()
        eventually(lambda: any(line.startswith("lease.released name=job") for line in handler.said), WITHIN_S)


@pytest.mark.usefixtures("handler")
@pytest.mark.shows("I8")
def test_slow_log_configuration_does_not_delay_the_news_of_a_loss() -> None:
    """``logging.config`` holds this lock while it makes handlers, and one of them may wait for its server."""
    with tenure.local() as coordinator:
        lost = threading.Event()
        with logging._lock:  # type: ignore[attr-defined]
            worker = threading.Thread(target=lambda: work(coordinator, lost), daemon=True)
            worker.start()
            worker.join(5)
            assert not worker.is_alive()
        assert lost.is_set()


def work(coordinator: Coordinator, lost: threading.Event) -> None:
    lease = coordinator.acquire("job")
    short = coordinator.acquire("short", lease_time=0.5)
    assert lease is not None
    assert short is not None
    # This runs on the I/O thread, which has logged its warning before.
    short.lost.on_set(lost.set)
    assert lost.wait(WITHIN_S)
    assert lease.release()


def test_log_records_come_in_order_and_dropped_ones_are_counted(
    handler: Handler, tenure_local: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatcher, logger = raft_of(tenure_local).dispatcher, logging.getLogger("tenure.cluster.client.link.dispatcher")

    def say(line: str) -> None:
        for number in range(100):
            logger.info(line, number)

    dispatcher.post(say, "line %d")
    eventually(lambda: "line 99" in handler.said, WITHIN_S)
    lines = [line for line in handler.said if line.startswith("line ")]
    assert lines == [f"line {number}" for number in range(100)]

    monkeypatch.setattr(logs._threads.get(), "_most", 5)
    handler.acquire()
    try:
        dispatcher.post(say, "more %d")
        tenure_local.state("job")
    finally:
        handler.release()
    assert logs.flush(WITHIN_S)
    dispatcher.post(logger.info, "the last")
    eventually(lambda: "the last" in handler.said, WITHIN_S)
    assert sum(line.startswith("more ") for line in handler.said) < 100
    assert any(line.startswith("log.dropped records=") for line in handler.said)


def test_a_log_filter_sees_each_record_once(handler: Handler) -> None:
    """A filter may let each line through only once. It runs on a thread that may wait for it."""
    threads: list[str] = []

    def once(record: logging.LogRecord) -> bool:
        threads.append(threading.current_thread().name)
        return len(threads) == 1

    logger = logging.getLogger("tenure.cluster.client.of_a_test")
    logger.addFilter(once)
    with tenure.local() as coordinator:
        raft_of(coordinator).dispatcher.post(logger.warning, "said")
        eventually(lambda: "said" in handler.said, WITHIN_S)
    assert threads == ["tenure-log"]


def test_an_error_in_a_log_handler_silences_no_other(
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
    eventually(lambda: handler.said[-1:] and handler.said[-1].startswith("lease.released"), WITHIN_S)


@pytest.mark.slow
@pytest.mark.shows("D2", "D3")
def test_the_last_log_records_are_written_before_the_end() -> None:
    status, out, err, _ = run(
        """
        import logging
        from tenure.core.runtime import logs
        logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(message).14s")
        def once():
            tenure.local().acquire("job").release()
        once()
        assert logs.flush()
        if os.fork():
            os.wait()
        else:
            print("child")
            once()
        """
    )
    assert (status, err) == (0, "")
    parent, child = out.split("child\n")
    assert "lease.released" in parent
    assert "lease.released" in child

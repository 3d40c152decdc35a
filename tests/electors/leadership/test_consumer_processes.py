"""Hands loops over between real processes on SQLite, with real signals and threads, in real time."""

from __future__ import annotations

import itertools
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually

HEADER = """
import asyncio, logging, os, time
import tenure

logging.basicConfig(level="INFO")
coordinator = tenure.connect()

def note(event, what="-"):
    with open("record", "a") as record:
        record.write(f"{event} {what} {os.getpid()}\\n")
"""


class Replicas:
    """Processes that run one program, and the record in which they note their events."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        reader.save("record", "")

    def start(self, program: str, variables: str = "") -> Terminal:
        if not (self.reader.directory / "program.py").exists():
            self.reader.save("program.py", HEADER + program)
        return self.reader.start(f"{variables} exec python program.py")

    def start_pair(self, program: str, leader_variables: str = "") -> tuple[Terminal, Terminal]:
        """Return a leader that has begun its work, and its standby."""
        leader = self.start(program, leader_variables)
        eventually(self.events, 60.0, "the leader works")
        standby = self.start(program)
        eventually(lambda: "leader.standby" in standby.printed(), 60.0, "the standby waits")
        return leader, standby

    def events(self) -> list[tuple[str, str, int]]:
        lines = (self.reader.directory / "record").read_text().split("\n")[:-1]
        return [(event, what, int(pid)) for event, what, pid in map(str.split, lines)]

    def noted(self, event: str, by: Terminal | None = None) -> set[str]:
        return {what for each, what, pid in self.events() if each == event and (by is None or pid == by.process.pid)}

    def history(self, what: str = "-") -> list[tuple[str, int]]:
        return [(event, pid) for event, each, pid in self.events() if each == what]


@pytest.fixture
def replicas(tmp_path: Path) -> Iterator[Replicas]:
    with Reader(tmp_path, TENURE_CONNECT="sqlite:///tenure.db?grace=0", TENURE_TIMEOUT="30") as reader:
        yield Replicas(reader)


def assert_clean_exit(replica: Terminal) -> None:
    assert replica.process.wait(50) == 0
    assert "work_failed" not in replica.printed()


MESSAGES = 5000
# Only the first leader is slow, so that it has a backlog when it is stopped.
SLOW = "SEND_S=0.25"
QUEUE = f"""
SEND_S = float(os.environ.get("SEND_S", "0"))

def batches():
    with open("record") as record:
        acknowledged = {{int(line.split()[1]) for line in record if line.startswith("acknowledged")}}
    backlog = [each for each in range({MESSAGES}) if each not in acknowledged]
    return (backlog[start : start + 20] for start in range(0, len(backlog), 20))

def acknowledge(batch, results):
    for message, result in zip(batch, results):
        if not isinstance(result, Exception):
            note("acknowledged", message)

def send(message):
    tenure.heartbeat()
    time.sleep(SEND_S)
    note("sent", message)

async def send_async(message):
    tenure.heartbeat()
    await asyncio.sleep(SEND_S)
    note("sent", message)
"""
SERVE = """
asyncio.run(tenure.aio.serve(coordinator, consume))
"""
THREADS = """
@tenure.aio.leader(coordinator, "orders", timeout=60)
async def consume(stop):
    queue = batches()
    while not stop.is_set():
        if batch := next(queue, None):
            sends = [asyncio.to_thread(send, message) for message in batch]
            acknowledge(batch, await asyncio.gather(*sends, return_exceptions=True))
        else:
            await stop.wait(1)
"""
TASK_GROUP = """
@tenure.aio.leader(coordinator, "orders", timeout=60)
async def consume(stop):
    queue = batches()
    while not stop.is_set():
        if batch := next(queue, None):
            try:
                async with asyncio.TaskGroup() as group:
                    for message in batch:
                        group.create_task(asyncio.to_thread(send, message))
                acknowledge(batch, [None] * len(batch))
            except Exception:
                logging.exception("The batch has failed")
        else:
            await stop.wait(1)
"""
PAUSE = """
@tenure.aio.leader(coordinator, "orders", pause=1, timeout=60)
async def consume(stop):
    for batch in batches():
        if stop.is_set():
            break
        acknowledge(batch, await asyncio.gather(*map(send_async, batch), return_exceptions=True))
"""
NEEDS_TASK_GROUP = pytest.mark.skipif(sys.version_info < (3, 11), reason="TaskGroup is new in Python 3.11")


@pytest.mark.shows("T1")
@pytest.mark.parametrize(
    "consumer",
    [
        pytest.param(THREADS, id="to_thread"),
        pytest.param(TASK_GROUP, id="TaskGroup", marks=NEEDS_TASK_GROUP),
        pytest.param(PAUSE, id="pause"),
    ],
)
def test_sigterm_loses_no_message(replicas: Replicas, consumer: str) -> None:
    leader, standby = replicas.start_pair(QUEUE + consumer + SERVE, SLOW)
    leader.process.send_signal(signal.SIGTERM)
    assert_clean_exit(leader)
    eventually(lambda: len(replicas.noted("acknowledged")) == MESSAGES, 60.0, "the backlog is gone")
    senders = [pid for event, _, pid in replicas.events() if event == "sent"]
    assert len(replicas.noted("sent")) == len(senders) == MESSAGES
    assert leader.process.pid not in senders[senders.index(standby.process.pid) :]


@pytest.mark.shows("T1")
@pytest.mark.campaign
def test_consumer_that_ignores_stop_loses_no_message_and_is_logged(replicas: Replicas) -> None:
    consumer = THREADS.replace("not stop.is_set()", "True")
    leader, standby = replicas.start_pair(QUEUE + consumer + SERVE, SLOW)
    leader.process.send_signal(signal.SIGTERM)
    eventually(lambda: "leader.stop_delayed" in leader.printed(), 60.0, "the log says what the shutdown waits for")
    assert replicas.noted("acknowledged") <= replicas.noted("sent", leader)
    assert not replicas.noted("sent", standby)


# The first leader works from the signal on. Its backlog takes 12 seconds, by when the log has mentioned the call.
LONG_CALL = """
SEND_S = float(os.environ.get("SEND_S", "0"))

def backlog():
    with open("record") as record:
        settled = {int(line.split()[1]) for line in record if line.startswith(("saved", "given_up"))}
    return [each for each in range(240) if each not in settled]

async def send(message):
    tenure.heartbeat()
    note("begins", message)
    while not os.path.exists("terminated"):
        await asyncio.sleep(0.05)
    await asyncio.sleep(SEND_S)
    note("sent", message)
"""
SAVES_AT_THE_END = """
    turn, sent = asyncio.Semaphore(5), []

    async def handle(message):
        async with turn:
            if not STOPPED:
                await send(message)
                sent.append(message)

    try:
        await asyncio.gather(*map(handle, backlog()))
    finally:
        await asyncio.sleep(0.1)
        for message in sent:
            note("saved", message)
"""
GIVES_UP = """
    queue = backlog()

    async def work():
        while queue and not STOPPED:
            message = queue.pop(0)
            try:
                await asyncio.wait_for(send(message), 600)
            except Exception:
                note("given_up", message)
            else:
                note("saved", message)

    await asyncio.gather(*(work() for _ in range(5)))
"""
REQUEUES = """
    queue = backlog()

    async def handle(message):
        try:
            await send(message)
        except Exception:
            queue.append(message)

    while queue and not STOPPED:
        batch, queue[:5] = queue[:5], []
        async with asyncio.TaskGroup() as group:
            for message in batch:
                group.create_task(handle(message))
        for message in set(batch) - set(queue):
            note("saved", message)
"""
ONE_THREAD = """
    def send_all():
        for message in backlog():
            if STOPPED:
                return
            note("begins", message)
            while not os.path.exists("terminated"):
                time.sleep(0.05)
            time.sleep(SEND_S / 5)
            note("sent", message)
            note("saved", message)

    await asyncio.to_thread(send_all)
"""


@pytest.mark.parametrize("parameter", ["stop", pytest.param("", id="no_stop", marks=pytest.mark.campaign)])
@pytest.mark.parametrize(
    "body",
    [
        pytest.param(SAVES_AT_THE_END, id="finally", marks=pytest.mark.shows("U1")),
        pytest.param(GIVES_UP, id="wait_for", marks=pytest.mark.shows("U2")),
        pytest.param(REQUEUES, id="TaskGroup", marks=[pytest.mark.shows("U2"), NEEDS_TASK_GROUP]),
        pytest.param(ONE_THREAD, id="to_thread", marks=pytest.mark.shows("U3")),
    ],
)
def test_sigterm_in_a_long_call_repeats_and_loses_no_message(replicas: Replicas, body: str, parameter: str) -> None:
    function = f'@tenure.aio.leader(coordinator, "orders", pause=1)\nasync def consume({parameter}):{body}'
    program = LONG_CALL + function.replace("STOPPED", "stop.is_set()" if parameter else "False") + SERVE
    leader, standby = replicas.start_pair(program, SLOW)
    leader.process.send_signal(signal.SIGTERM)
    replicas.reader.save("terminated", "")
    assert_clean_exit(leader)
    eventually(lambda: len(replicas.noted("saved") | replicas.noted("given_up")) == 240, 60.0, "the backlog is gone")
    eventually(lambda: "leader.elected" in standby.printed(), 60.0, "the standby leads")
    assert not replicas.noted("given_up")
    assert sorted(int(what) for event, what, _ in replicas.events() if event == "sent") == list(range(240))
    workers = [pid for pid, _ in itertools.groupby(pid for _, _, pid in replicas.events())]
    assert workers == [leader.process.pid, standby.process.pid][: 2 if parameter else 1]
    assert ("leader.stop_delayed" in leader.printed()) == (not parameter)


SUPERVISOR = """
def serve_key(key, stop):
    note("begins", key)
    while not stop.is_set():
        try:
            time.sleep(0.2)
            tenure.heartbeat()
        except Exception:
            logging.exception("The batch has failed")
    note("ends", key)

tenure.serve(coordinator, tenure.Supervisor(coordinator, lambda: ["a", "b"], serve_key, name="tenants", pause=None))
"""


@pytest.mark.shows("T2")
def test_key_of_a_blocking_loop_with_a_catch_all_moves_to_a_new_replica(replicas: Replicas) -> None:
    first = replicas.start(SUPERVISOR)
    eventually(lambda: len(replicas.noted("begins")) == 2, 60.0, "the first replica serves both keys")
    second = replicas.start(SUPERVISOR)
    eventually(lambda: replicas.noted("begins", second), 60.0, "a key moves")
    (key,) = replicas.noted("begins", second)
    old, new = first.process.pid, second.process.pid
    assert replicas.history(key) == [("begins", old), ("ends", old), ("begins", new)]
    assert "The batch has failed" not in first.printed()
    assert "stop_delayed" not in first.printed()


POLLER = """
@tenure.aio.leader(coordinator, "poller", timeout=120)
async def consume(stop):
    note("begins")
    while not await stop.wait(60):
        note("polls")
        tenure.heartbeat()
    note("ends")
"""


@pytest.mark.shows("T2")
def test_coroutine_that_waits_a_minute_between_polls_hands_over_at_once(replicas: Replicas) -> None:
    leader, standby = replicas.start_pair(POLLER + SERVE)
    leader.process.send_signal(signal.SIGTERM)
    assert_clean_exit(leader)
    eventually(lambda: replicas.noted("begins", standby), 60.0, "the standby works")
    old, new = leader.process.pid, standby.process.pid
    assert replicas.history() == [("begins", old), ("ends", old), ("begins", new)]
    assert "stop_delayed" not in leader.printed()


# The time of a batch counts from the signal, however long the standby has taken to start.
BATCH = """
def consume_batch():
    note("begins")
    while not os.path.exists(f"terminated-{os.getpid()}"):
        time.sleep(0.05)
    time.sleep(float(os.environ["BATCH_S"]))

def commit():
    tenure.assert_leader()
    note("commits")
"""
BLOCKING_LOOP = """
@tenure.leader(coordinator, "consumer", timeout=60)
def consume(stop):
    while not stop.is_set():
        consume_batch()
        tenure.heartbeat()
    commit()

tenure.serve(coordinator, consume)
"""
ASYNC_LOOP = """
@tenure.aio.leader(coordinator, "consumer", timeout=60)
async def consume(stop):
    while not stop.is_set():
        await asyncio.to_thread(consume_batch)
        tenure.heartbeat()
    await asyncio.to_thread(commit)
"""


@pytest.mark.shows("T3")
@pytest.mark.parametrize("loop", [BLOCKING_LOOP, ASYNC_LOOP + SERVE], ids=["blocking", "asyncio"])
@pytest.mark.parametrize("batch_s", [1, pytest.param(14, marks=pytest.mark.campaign)])
def test_loop_finishes_its_batch_and_commits_after_sigterm(replicas: Replicas, loop: str, batch_s: int) -> None:
    leader, standby = replicas.start_pair(BATCH + loop, f"BATCH_S={batch_s}")
    old, new = leader.process.pid, standby.process.pid
    leader.process.send_signal(signal.SIGTERM)
    replicas.reader.save(f"terminated-{old}", "")
    assert_clean_exit(leader)
    eventually(lambda: replicas.noted("begins", standby), 60.0, "the standby works")
    # On a busy machine, the signal may take longer than a short batch.
    *batches, commit, takeover = replicas.history()
    assert (set(batches), commit, takeover) == ({("begins", old)}, ("commits", old), ("begins", new))

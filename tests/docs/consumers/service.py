"""Three replicas of a program from docs/consumers.md, with their broker and a Raft node."""

from __future__ import annotations

import io
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import NamedTuple

from tenure.cli.main import run
from tests.docs.consumers.brokers import BROKERS, Broker
from tests.docs.markdown import examples
from tests.docs.support_terminals import Reader, Terminal
from tests.support import eventually
from tests.support.nodes import NodeGroup

PATIENCE_S = 120.0
HEALTHY = "no problems\n"
# The most unacknowledged messages that a broker sends to one of the programs, which is Mosquitto's default.
PREFETCH = 20
BACKLOG = PREFETCH + 10


class Event(NamedTuple):
    kind: str
    number: int
    pid: int


class Service:
    def __init__(self, reader: Reader, broker: Broker, endpoints: str) -> None:
        self.reader, self.broker, self._endpoints = reader, broker, endpoints
        self.replicas: list[Terminal] = []
        self.published = 0
        self.message_size = 0

    def start_replica(self) -> None:
        replica = self.reader.start("exec python consumer.py")
        self.replicas.append(replica)
        eventually(lambda: "leader." in replica.printed(), PATIENCE_S, "the replica joins the election")

    def events(self) -> list[Event]:
        lines = (self.reader.directory / "record").read_text().split("\n")[:-1]
        return [Event(kind, int(number), int(pid)) for kind, number, pid in map(str.split, lines)]

    def numbers(self, kind: str) -> list[int]:
        return [event.number for event in self.events() if event.kind == kind]

    def leader(self) -> Terminal:
        """Return the replica that has worked last."""
        pid = self.events()[-1].pid
        return next(replica for replica in self.replicas if replica.process.pid == pid)

    def publish(self, count: int) -> None:
        numbers = range(self.published + 1, self.published + count + 1)
        self.broker.publish([str(number).ljust(self.message_size) for number in numbers])
        self.published += count

    def await_handled(self) -> None:
        eventually(lambda: self.published in self.numbers("end"), PATIENCE_S, f"message {self.published} is handled")

    @contextmanager
    def backlog(self, mark: str) -> Iterator[int]:
        """Publish a backlog, and yield the number of an early message that ``handle`` treats as ``mark`` says."""
        # For PostgreSQL, this message is in the middle of a transaction.
        number = self.published + 5
        file = self.reader.directory / f"{mark}-{number}"
        file.touch()
        self.publish(BACKLOG)
        yield number
        file.unlink()

    @contextmanager
    def busy_leader(self) -> Iterator[Terminal]:
        """Keep the leader in the middle of a message, with a backlog behind it."""
        with self.backlog("hold") as number:
            eventually(lambda: number in self.numbers("begin"), PATIENCE_S, f"message {number} is begun")
            yield self.leader()

    def health(self) -> str:
        """Return what ``tenure health`` prints. The pause keeps a loop around this from occupying a core."""
        time.sleep(0.5)
        with redirect_stdout(io.StringIO()) as output:
            run(["health", "--connect", self._endpoints], prog="tenure")
        return output.getvalue()

    def await_health(self, text: str) -> None:
        eventually(lambda: text in self.health(), PATIENCE_S, f"tenure health prints {text!r}")

    def assert_health_stays(self, text: str, for_s: float) -> None:
        end = time.monotonic() + for_s
        while time.monotonic() < end:
            assert text in self.health()

    def finish(self, repeats: int) -> None:
        """Check that the consumer still works, and has handled everything in order with at most ``repeats`` repeats."""
        self.publish(3)
        self.await_handled()
        self.await_health(HEALTHY)
        for replica in self.replicas:
            replica.end(signal.SIGTERM)
        ended: set[int] = set()
        for event in self.events():
            assert event.number == 1 or event.number - 1 in ended, f"{event} skips a message: {self.events()}"
            if event.kind == "end":
                ended.add(event.number)
        assert len(self.numbers("begin")) <= self.published + repeats, self.numbers("begin")


@contextmanager
def running_service(name: str, directory: Path) -> Iterator[Service]:
    """Start everything, and wait until the first messages have been handled."""
    program = examples("docs/consumers.md")[name]
    with (
        BROKERS[name]().running() as broker,
        NodeGroup(directory, 1) as group,
        Reader(directory, TENURE_CONNECT=group.endpoints, **broker.variables) as reader,
    ):
        form = "async" if "await handle" in program else "blocking"
        reader.save("shop.py", f"{Path(__file__).with_name('program_shop.py').read_text()}\nhandle = handle_{form}\n")
        reader.save("consumer.py", program)
        reader.save("record", "")
        broker.prepare()
        service = Service(reader, broker, group.endpoints)
        for _ in range(3):
            service.start_replica()
        eventually(broker.keeps_messages, PATIENCE_S, "the first leader subscribes")
        service.publish(3)
        service.await_handled()
        yield service

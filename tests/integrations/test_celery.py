"""Tests with several Celery workers and beat processes: tasks never overlap, and each one is sent once when due."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, Terminal, ports_of
from tests.integrations.support import lose_a_reply
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.testing.support_plugin import run_pytest

pytest.importorskip("celery")

EVERY_S = 0.5
APP = """
from celery import Celery

app = Celery("app", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": DIRECTORY, "data_folder_out": DIRECTORY, "control_folder": CONTROL,
}
app.conf.beat_schedule = {"tick": {"task": "app.tick", "schedule": EVERY_S}}


@app.task
def tick():
    pass
"""


class Beats:
    """Runs several ``celery beat`` processes that share one broker, as if on different machines."""

    def __init__(self, group: NodeGroup, directory: Path) -> None:
        self.reader = Reader(directory, ports_of(group), PYTHONUNBUFFERED="1")
        self.messages = directory / "messages"
        self.messages.mkdir()
        values = {
            "DIRECTORY": repr(str(self.messages)),
            "CONTROL": repr(str(directory / "control")),
            "EVERY_S": str(EVERY_S),
        }
        (directory / "app.py").write_text(re.sub("|".join(values), lambda found: values[found[0]], APP))
        self.running: list[Terminal] = []

    def start(self) -> None:
        self.running.append(self.reader.start(typed("docs/task-queues.md", "export") + " -l info"))

    def sent(self) -> list[float]:
        """Return the sorted timestamps of the messages sent so far."""
        return sorted(path.stat().st_mtime for path in self.messages.iterdir())

    def leader(self) -> int | None:
        """Return the index of the running beat process that logged the highest fencing token, if any."""
        leads = {}
        for number, beat in enumerate(self.running):
            found = re.findall(r"celery\.elected name=celery-beat token=(\d+)", beat.printed())
            if found and beat.process.poll() is None:
                leads[int(found[-1])] = number
        return leads[max(leads)] if leads else None


@pytest.fixture
def beats(tenure_group: NodeGroup, tmp_path: Path) -> Iterator[Beats]:
    tenure_group.start()
    made = Beats(tenure_group, tmp_path)
    with made.reader:
        yield made


def test_beat_without_backend_names_missing_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    from celery import Celery

    from tenure.integrations.celery import Scheduler

    monkeypatch.delenv("TENURE_CONNECT", raising=False)
    with pytest.raises(tenure.UsageError, match="TENURE_CONNECT is not set"):
        Scheduler(app=Celery(), lazy=True).tick()


def test_task_is_sent_once_when_reply_to_record_write_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    from celery import Celery

    from tenure.integrations.celery import Scheduler

    sent: list[str] = []

    class Beat(Scheduler):
        def apply_entry(self, entry: Any, producer: object = None) -> None:
            sent.append(entry.name)

    # Lose the reply to the second write, because the first one happens when the schedule is loaded.
    lose_a_reply(monkeypatch, 1)
    app = Celery("app", broker="memory://", set_as_current=False)
    app.conf.beat_schedule = {"hourly": {"task": "app.hourly", "schedule": 3600.0}}
    with tenure.local() as coordinator:
        beat = Beat(app=app)
        beat._coordinator = coordinator
        beat.schedule["hourly"].last_run_at = app.now() - timedelta(hours=1)
        eventually(lambda: beat.tick() > 0 and "hourly" in sent, 20.0, "the task is sent")
        beat.tick()
        assert sent.count("hourly") == 1
        beat.close()


def test_beat_that_exits_while_connecting_to_broker_leaves_task_to_next_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from celery import Celery

    from tenure.integrations.celery import Scheduler

    sent: list[str] = []
    monkeypatch.setattr(Scheduler, "apply_entry", lambda self, entry, producer: sent.append(entry.name))
    app = Celery("app", broker="memory://", set_as_current=False)
    app.conf.beat_schedule = {
        "hourly": {"task": "app.hourly", "schedule": 3600.0, "last_run_at": app.now() - timedelta(hours=1)}
    }
    with tenure.local() as coordinator:
        first, second = Scheduler(app=app), Scheduler(app=app)
        first._coordinator = second._coordinator = coordinator
        monkeypatch.setattr(first, "_ensure_connected", sys.exit)
        with pytest.raises(SystemExit):
            eventually(lambda: first.tick() < 0, 20.0, "beat connects to the broker")
        first._coordinator = None
        first.close()
        eventually(lambda: second.tick() > 0, 20.0, "nothing is due any more")
        second.close()
    assert sent == ["hourly"]


def test_another_beat_takes_over_when_leader_is_killed(beats: Beats) -> None:
    for _ in range(3):
        beats.start()
    eventually(
        lambda: all("celery.candidate name=celery-beat" in beat.printed() for beat in beats.running),
        60.0,
        "no beat waits silently",
    )
    for kills in range(2):
        seen = len(beats.sent())
        eventually(lambda seen=seen: len(beats.sent()) >= seen + 4, 60.0, "tasks are sent")  # type: ignore[misc]
        assert sum("Sending due task" in beat.printed() for beat in beats.running) == kills + 1
        leader = beats.leader()
        assert leader is not None
        beats.running[leader].end(signal.SIGKILL)
    seen = len(beats.sent())
    eventually(lambda: len(beats.sent()) >= seen + 4, 60.0, "the last machine sends")
    # A message that is delayed can be close to the next one, but not to the one after that.
    sent = beats.sent()
    assert min(later - at for at, later in zip(sent, sent[2:], strict=False)) > 0.9 * EVERY_S, sent


@pytest.mark.shows("J17")
def test_leader_without_its_broker_steps_down_and_loses_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    from celery import Celery

    from tenure.integrations.celery import Scheduler

    def start() -> Any:
        app = Celery("app", broker="memory://", set_as_current=False)
        app.conf.update(beat_schedule={"hourly": {"task": "app.hourly", "schedule": 3600.0}}, result_expires=None)
        made = Scheduler(app=app)
        made._coordinator = coordinator
        monkeypatch.setattr(made, "send_task", lambda *arguments, **options: sent.append(made))
        return made

    sent: list[Any] = []
    with tenure.local() as coordinator:
        first, second = start(), start()
        eventually(lambda: first.tick() > 0, 20.0, "the first beat leads")
        first.app.conf.broker_write_url = f"amqp://127.0.0.1:{free_ports(1)[0]}"
        later = first.app.now() + timedelta(hours=1)
        monkeypatch.setattr(Celery, "now", lambda app: later)
        eventually(
            lambda: first.tick() > 0 and coordinator.state("celery-beat").leader is None, 20.0, "the leader steps down"
        )
        first.tick()
        eventually(lambda: second.tick() > 0, 20.0, "the second beat has sent what was due")
        assert sent == [second]
        assert not coordinator.state("celery-beat").waiting
        second.close()


@pytest.mark.shows("V21")
@pytest.mark.parametrize(("options", "copies"), [({}, 2), ({"retry": False}, 1)])
def test_celery_repeats_a_send_that_loses_its_connection(
    options: dict[str, bool], copies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    from celery import Celery
    from kombu.transport.memory import Channel

    from tenure.integrations.celery import Scheduler

    def put(channel: Any, queue: str, message: Any, **_: Any) -> None:
        received.append(message["headers"]["id"])
        if len(received) == 1:
            raise ConnectionResetError

    received: list[str] = []
    monkeypatch.setattr(Channel, "_put", put)
    monkeypatch.setattr("kombu.transport.memory.Transport.connection_errors", (ConnectionResetError,))
    app = Celery("app", broker="memory://", set_as_current=False)
    entry = {"task": "app.hourly", "schedule": 3600.0, "options": options}
    app.conf.update(beat_schedule={"hourly": entry}, result_expires=None)
    with tenure.local() as coordinator:
        beat = Scheduler(app=app)
        beat._coordinator = coordinator
        eventually(lambda: beat.tick() > 0, 20.0, "the beat leads")
        later = app.now() + timedelta(hours=1)
        monkeypatch.setattr(Celery, "now", lambda app: later)
        eventually(lambda: beat.tick() > 0 and received, 20.0, "the task is sent")
        beat.close()
    assert received == received[:1] * copies


@pytest.mark.shows("J15", "J18")
@pytest.mark.parametrize("command", ["beat", "worker --beat -c 1"])
def test_sigterm_releases_beat_lease(command: str, beats: Beats, tenure_group: NodeGroup) -> None:
    scheduler = "--scheduler tenure.integrations.celery:Scheduler"
    terminal = beats.reader.start(
        f"TENURE_CONNECT={tenure_group.endpoints} exec celery -A app {command} {scheduler} -l info"
    )
    eventually(lambda: "Sending due task tick" in terminal.printed(), 60.0, "beat sends a task")
    with tenure.connect(tenure_group.endpoints) as coordinator, coordinator.watch("celery-beat") as changes:
        terminal.process.terminate()
        assert getattr(next(changes), "reason", "") == "completed"
    terminal.process.wait(30)


WORKERS = """
from celery import Celery

app = Celery("app", broker="filesystem://", include=["tasks"])
app.conf.broker_transport_options = {
    "data_folder_in": "messages", "data_folder_out": "messages", "control_folder": "control",
}
app.conf.worker_prefetch_multiplier = 1
"""
# Replacements that make the documented task use the test's nodes and run until the file "may-end" exists.
SLOWLY = {
    "connect(": "connect('{nodes}', ",
    "    return f": "    import os, time\n    while not os.path.exists('may-end'): time.sleep(0.02)\n    return f",
}


def test_a_task_does_not_overlap_itself_on_two_prefork_workers(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    (tmp_path / "messages").mkdir()
    (tmp_path / "app.py").write_text(WORKERS)
    program = examples("docs/task-queues.md")["tasks"]
    for part, instead in SLOWLY.items():
        assert part in program
        program = program.replace(part, instead.replace("{nodes}", tenure_group.endpoints))
    (tmp_path / "tasks.py").write_text(program)
    celery = [sys.executable, "-m", "celery", "-A", "app"]
    log = tmp_path / "log"
    with log.open("a") as output:
        workers = [
            subprocess.Popen(
                [*celery, "worker", "-c", "2", "-n", f"worker-{number}", "-l", "info"],
                cwd=tmp_path,
                env=environ(),
                stdout=output,
                stderr=output,
            )
            for number in range(2)
        ]

    def send(count: int) -> None:
        program = f"import app, tasks\nfor _ in range({count}): tasks.rebuild_index.delay()"
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environ(), timeout=60, check=True)

    def results() -> list[str]:
        return re.findall(r" succeeded in \S+ '?(None|rebuilt)", log.read_text())

    try:
        eventually(lambda: log.read_text().count(" ready.") == 2, 60.0, "both workers are ready")
        send(10)
        eventually(lambda: len(results()) == 9, 60.0, "all tasks but one are skipped")
        (tmp_path / "may-end").touch()
        eventually(lambda: len(results()) == 10, 60.0, "that task has ended")
        send(1)
        eventually(lambda: len(results()) == 11, 60.0, "a later task has ended")
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.wait(30)
    assert results() == ["None"] * 9 + ["rebuilt"] * 2


def test_documented_unit_tests_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_CONNECT", "local")
    result = run_pytest(
        tmp_path, {f"{name}.py": text for name, text in examples("docs/task-queues.md", "## Celery\n").items()}
    )
    assert "2 passed" in result.stdout, result.stdout + result.stderr


# The first attempt fails, and the retry runs until the test creates the file "may-end".
FAILS_ONCE = """\
    import os, time
    if not rebuild_index.request.retries:
        raise OSError
    print("the retry began")
    while not os.path.exists("may-end"):
        time.sleep(0.02)
    return f"""
# The retry settings that the documentation recommends together with ``min_lease_time``.
WITH_MINIMUM = {
    "wait_time=0": "wait_time=0, min_lease_time=1",
    "retry_backoff=True": "retry_backoff=1, retry_jitter=False",
}


@pytest.mark.shows("J18", "J21")
@pytest.mark.parametrize("changes", [{}, WITH_MINIMUM], ids=["page", "min_lease_time"])
def test_documented_task_is_retried_and_finishes_during_warm_shutdown(
    changes: dict[str, str], tenure_group: NodeGroup, tmp_path: Path
) -> None:
    tenure_group.start()
    (tmp_path / "messages").mkdir()
    (tmp_path / "app.py").write_text(WORKERS)
    program = examples("docs/task-queues.md")["tasks"]
    for part, instead in {
        "connect(": f"connect({tenure_group.endpoints!r}, ",
        "    return f": FAILS_ONCE,
        **changes,
    }.items():
        assert part in program
        program = program.replace(part, instead)
    (tmp_path / "tasks.py").write_text(program)
    with (
        Reader(tmp_path, ports_of(tenure_group), PYTHONUNBUFFERED="1") as reader,
        tenure.connect(tenure_group.endpoints) as coordinator,
    ):
        worker = reader.start("celery -A app call tasks.rebuild_index && exec celery -A app worker -c 2 -l info")
        eventually(lambda: "the retry began" in worker.printed(), 60.0, "the retry runs")
        worker.process.terminate()
        eventually(lambda: "Warm shutdown" in worker.printed(), 10.0, "the worker stops")
        with coordinator.watch("rebuild-index") as changes_of_name:
            assert coordinator.state("rebuild-index").leader is not None
            (tmp_path / "may-end").touch()
            assert getattr(next(changes_of_name), "reason", "") == "completed"
        assert worker.process.wait(30) == 0


EXCEEDS_TIME_LIMIT = """
import threading, celery, tenure.recipes.limit, tenure.stores.connect

# With this broker, the pool's processes share a lock, and block SIGTERM while they hold it.
app = celery.Celery("app", broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "messages", "data_folder_out": "messages"}


@app.task(time_limit=0.5)
def stuck():
    with tenure.Limit(tenure.connect("memory://"), "api", at_most=1):
        threading.Event().wait()
"""


@pytest.mark.shows("L26")
def test_worker_survives_hard_time_limits_of_tasks_that_hold_a_limit(tmp_path: Path) -> None:
    with Reader(tmp_path, PYTHONUNBUFFERED="1") as reader:
        reader.save("app.py", EXCEEDS_TIME_LIMIT)
        (tmp_path / "messages").mkdir()
        reader.run("python -c 'import app; [app.stuck.delay() for _ in range(20)]'")
        worker = reader.start("exec celery -A app worker -c 2 --prefetch-multiplier 0 -l debug")
        eventually(lambda: worker.printed().count("exceeded for app.stuck") == 20, 60.0, "all tasks have been killed")
        assert "lease.granted" in worker.printed()

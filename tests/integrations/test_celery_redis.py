"""Runs what the docs print for Celery with Redis, which is the broker and also tenure's store."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, the_one_of
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.project_files import read

pytest.importorskip("celery")
pytestmark = pytest.mark.campaign

PAGE = "docs/task-queues.md"
WAIT = """    import os, time
    print("task began")
    while not os.path.exists("may-end"):
        time.sleep(0.02)
"""
APP = """
from celery import Celery

app = Celery("app", broker="redis://127.0.0.1:7101", include=["tasks"])
app.conf.worker_prefetch_multiplier = 1
app.conf.beat_schedule = {"rebuild": {"task": "tasks.rebuild_index", "schedule": 1}}
"""


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """Provide the page's task, which runs until the file ``may-end`` exists."""
    with (
        Redis().running() as redis,
        Reader(tmp_path, [redis.port], TENURE_CONNECT=redis.url, PYTHONUNBUFFERED="1") as reader,
    ):
        reader.save("app.py", APP)
        reader.save("tasks.py", examples(PAGE)["tasks"].replace("    return f", f"{WAIT}    return f"))
        # A new Redis server grants no lease at first.
        reader.run("tenure lock first --wait 50 -- true")
        yield reader


def test_task_does_not_overlap_itself_and_beat_fails_over(reader: Reader) -> None:
    worker = reader.start("exec celery -A app worker -c 2 -l info")
    _, beat = typed("docs/task-queues.md", "export").splitlines()
    beats = [reader.start(f"exec {beat} -l info") for _ in range(2)]
    eventually(lambda: len(re.findall(r"succeeded in \S+ None", worker.printed())) >= 3, 120.0, "tasks are skipped")
    assert worker.printed().count("task began") == 1

    leader = the_one_of(beats, "Sending due task")
    leader.end(signal.SIGKILL)
    the_one_of([each for each in beats if each is not leader], "Sending due task")
    (reader.directory / "may-end").touch()
    eventually(lambda: worker.printed().count("rebuilt under token") >= 3, 60.0, "later tasks run")


def test_worker_under_tenure_run_finishes_its_task_before_the_standby_starts(reader: Reader) -> None:
    (line,) = re.findall(r"^tenure run .* celery -A shop worker$", read("docs/commands.md"), re.MULTILINE)
    reader.save("shop.py", APP)
    replicas = [reader.start(f"exec {line} -c 2 -l info") for _ in range(2)]
    reader.run("celery -A shop call tasks.rebuild_index")
    first = the_one_of(replicas, "task began")
    (second,) = (each for each in replicas if each is not first)

    first.process.terminate()
    the_one_of(replicas, "Warm shutdown")
    assert "celery@" not in second.printed()
    (reader.directory / "may-end").touch()
    assert first.process.wait(60) == 0
    assert "rebuilt under token" in first.printed()

    reader.run("celery -A shop call tasks.rebuild_index")
    the_one_of([second], "rebuilt under token")

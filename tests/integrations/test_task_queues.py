"""Run the example in docs/task-queues.md, which adds periodic tasks to any task queue."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.markdown import examples, rows
from tests.docs.support_terminals import Reader
from tests.integrations.support import run_documented_example
from tests.stores.support_servers import Redis
from tests.support import eventually

PAGE = "docs/task-queues.md"
TASK = """refresh():
    with open("refreshed", "a") as record:
        record.write("refreshed\\n")
"""
APPLICATIONS = {
    "huey": """
from huey import RedisHuey
huey = RedisHuey(port=7101)
@huey.task()
def """,
    "RQ": """
import redis, rq
queue = rq.Queue(connection=redis.Redis(port=7101))
def """,
    "dramatiq": """
import dramatiq.brokers.redis
dramatiq.set_broker(dramatiq.brokers.redis.RedisBroker(port=7101))
@dramatiq.actor
def """,
    "taskiq": """
import taskiq_redis
broker = taskiq_redis.ListQueueBroker("redis://127.0.0.1:7101")
@broker.task
async def """,
}


@pytest.mark.quick
def test_documented_example_runs(tmp_path: Path) -> None:
    run_documented_example(PAGE, "others", tmp_path, "task sent")


def scheduler_for(call: str) -> str:
    """Change the example as the page says. It also prints each scheduled time, and runs until it is killed."""
    if call.startswith("await"):
        program = examples(PAGE)["asyncio"]
        changes = {call: f"{call}; print('enqueued', due)"}
    else:
        program = examples(PAGE)["others"]
        changes = {
            "        send()": f"        {call}; print('enqueued', due)",
            "with refresh_prices:\n        time.sleep(3)": "tenure.serve(coordinator, refresh_prices)",
        }
    for old, new in changes.items():
        assert program.count(old) == 1
        program = program.replace(old, new)
    return f"from app import *\n{program}"


@pytest.mark.campaign
@pytest.mark.parametrize("row", rows(PAGE, "## huey, RQ"), ids=lambda row: row[0])
def test_worker_of_the_library_runs_one_task_for_each_scheduled_time(row: list[str], tmp_path: Path) -> None:
    def enqueued() -> list[str]:
        return [line for each in schedulers for line in each.printed().splitlines() if line.startswith("enqueued")]

    library, call, worker = (cell.strip("`") for cell in row)
    pytest.importorskip(library.lower())
    refreshed = tmp_path / "refreshed"
    refreshed.touch()
    url = f"sqlite:///{tmp_path}/tenure.db"
    with (
        Redis().running() as redis,
        Reader(tmp_path, [redis.port], TENURE_CONNECT=url, RQ_REDIS_URL=redis.url, PYTHONUNBUFFERED="1") as reader,
    ):
        reader.save("app.py", APPLICATIONS[library] + TASK)
        reader.save("scheduler.py", scheduler_for(call))
        reader.start(f"exec {worker}")
        schedulers = [reader.start("exec python scheduler.py") for _ in range(2)]
        eventually(lambda: refreshed.read_text().count("\n") >= 5, 120.0, "the worker runs the tasks")
        reader.run("tenure jobs pause refresh-prices")
        eventually(lambda: refreshed.read_text().count("\n") == len(enqueued()), 60.0, "each task has run once")
        assert len(set(enqueued())) == len(enqueued())

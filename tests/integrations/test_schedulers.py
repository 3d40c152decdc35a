"""Run the documented commands that wrap other libraries' schedulers in ``tenure run``, with a real Redis."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tests.docs.markdown import typed
from tests.docs.support_terminals import Reader, needs, the_one_of
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

redis = pytest.importorskip("redis", reason="needs the dependency group full")
pytest.importorskip("periodiq", reason="needs the dependency group full")


LINES = [
    *typed("docs/task-queues.md", "tenure run rq-cron").splitlines(),
    typed("docs/task-queues.md", "tenure run celery-beat"),
]
RQ = """
import os, rq.cron
rq.cron.register(os.getpid, "default", interval=60)
"""
TASKIQ = """
import taskiq, taskiq.schedule_sources, taskiq_redis
broker = taskiq_redis.ListQueueBroker("redis://127.0.0.1:7101")
scheduler = taskiq.TaskiqScheduler(broker, [taskiq.schedule_sources.LabelScheduleSource(broker)])
@broker.task(schedule=[{"interval": 1}])
async def refresh(): pass
"""
PERIODIQ = """
import dramatiq.brokers.redis, periodiq
dramatiq.set_broker(dramatiq.brokers.redis.RedisBroker(port=7101, middleware=[periodiq.PeriodiqMiddleware()]))
@dramatiq.actor(periodic=periodiq.cron("* * * * *"))
def refresh(): pass
"""
HUEY = """
from huey import RedisHuey, crontab
huey = RedisHuey(port=7101)
@huey.periodic_task(crontab())
def refresh(): huey.storage.conn.set("refreshed", 1)
"""
# The task is defined only in the database, so only django-celery-beat's scheduler can find it.
CELERY = """
import celery, django.conf, django.core.management
django.conf.settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
    MIGRATION_MODULES={"django_celery_beat": None},
)
django.setup()
django.core.management.call_command("migrate", run_syncdb=True)
app = celery.Celery(broker="redis://127.0.0.1:7101")
from django_celery_beat.models import IntervalSchedule, PeriodicTask
interval = IntervalSchedule.objects.create(every=1, period="seconds")
PeriodicTask.objects.create(name="refresh", task="refresh", interval=interval)
"""
# Maps each election to the application's file name, its source, and the Redis key that a sent task creates.
APPLICATIONS = {
    "rq-cron": ("cron_config.py", RQ, "rq:queue:default"),
    "taskiq": ("app.py", TASKIQ, "taskiq"),
    "periodiq": ("app.py", PERIODIQ, "dramatiq:default"),
    "huey": ("app.py", HUEY, "refreshed"),
    "celery-beat": ("app.py", CELERY, "celery"),
}


@pytest.fixture
def reader(tenure_group: NodeGroup, tmp_path: Path) -> Iterator[Reader]:
    needs("redis-server")
    (port,) = free_ports(1)
    with Reader(
        tmp_path, [port], TENURE_CONNECT=tenure_group.endpoints, RQ_REDIS_URL=f"redis://127.0.0.1:{port}"
    ) as reader:
        the_one_of([reader.start(f"redis-server --bind 127.0.0.1 --port {port}")], "Ready to accept connections")
        # Two of the commands sleep until the next minute. This fake ``date`` makes that one second away.
        reader.save("date", "#!/bin/sh\necho 119")
        yield reader


@pytest.mark.parametrize("line", LINES, ids=lambda line: line.split()[2])
def test_scheduler_waits_for_lock_and_then_sends(
    line: str, reader: Reader, tenure_coordinator: tenure.Coordinator
) -> None:
    name = line.split()[2]
    if name == "celery-beat" and sys.version_info >= (3, 12):
        pytest.skip("django-celery-beat is left out beside the newest Django")
    file, text, key = APPLICATIONS[name]
    reader.save(file, text)
    other_machine = tenure_coordinator.acquire(name, lease_time=60, wait_time=20)
    assert other_machine is not None
    terminal = reader.start(line)
    eventually(lambda: tenure_coordinator.state(name).waiting, 30.0, "the command is queued")
    other_machine.release()
    with redis.Redis("127.0.0.1", reader.ports[0]) as broker:
        eventually(lambda: broker.exists(key), 30.0, "a task is sent")
    assert tenure_coordinator.state(name).leader is not None
    terminal.end()
    eventually(lambda: tenure_coordinator.state(name).leader is None, 20.0, "SIGTERM releases the lease")

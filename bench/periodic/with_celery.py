"""The application for ``celery beat``. A task counts as dispatched when beat has sent it.

Without a lock, there is a single beat, as Celery's documentation requires. RedBeat and tenure are alternative
schedulers that are selected with ``-S``.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from celery import Celery
from celery.signals import after_task_publish, beat_init

from bench.periodic.jobs import JOBS, LEASE_S, REDIS, TURN_S, first, started, write

app = Celery("kills", broker=REDIS)
app.conf.beat_schedule = {
    f"job-{job}": {
        "task": "work",
        "args": (job,),
        "schedule": TURN_S,
        "last_run_at": first(job) - timedelta(seconds=TURN_S),
    }
    for job in range(JOBS)
}
# Save after each task. By default, beat saves every three minutes and resends the later tasks after a kill.
app.conf.beat_sync_every = 1
# By default, RedBeat's lock outlives a killed process by 25 minutes.
app.conf.redbeat_lock_timeout = LEASE_S
app.conf.tenure_beat_lease_time = LEASE_S
app.conf.beat_max_loop_interval = 1


@beat_init.connect(weak=False)  # type: ignore[untyped-decorator]
def _started(**_: object) -> None:
    started()


@after_task_publish.connect(weak=False)  # type: ignore[untyped-decorator]
def _sent(body: Any, **_: object) -> None:
    write(body[0][0])

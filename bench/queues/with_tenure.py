"""tenure with a blocking job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import tenure
from bench.queues.setting import Setting
from tenure.jobs import Job, Run


def declare(coordinator: tenure.Coordinator, setting: Setting) -> Job:
    @tenure.job(coordinator, "task", **setting.limit("concurrency"))
    def task(run: Run, number: int) -> None:
        if setting.step:
            run.step("call", lambda key: setting.execute(number), key_ttl=3600)
        else:
            setting.execute(number)

    return task


@contextmanager
def submitter(setting: Setting) -> Iterator[Callable[[int], object]]:
    with tenure.connect(setting.url) as coordinator:
        task = declare(coordinator, setting)
        yield lambda number: task.submit(str(number), number)


def work(setting: Setting) -> None:
    coordinator = tenure.connect(setting.url)
    tenure.serve(coordinator, declare(coordinator, setting))

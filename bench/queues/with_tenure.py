"""tenure with a blocking job."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import tenure
from bench.queues.setting import Client, Setting, requests
from tenure.jobs import Job, Run
from tenure.jobs.storage.access import BackendAccess


def declare(coordinator: tenure.Coordinator, setting: Setting) -> Job:
    options = setting.limit("concurrency")
    if setting.load.customers:
        options["resources"] = lambda number: [setting.customer(number)]

    @tenure.job(coordinator, "task", **options)
    def task(run: Run, number: int) -> None:
        if setting.load.step:
            run.step("call", lambda key: setting.execute(number), key_ttl=3600)
        else:
            setting.execute(number)

    return task


@contextmanager
def client(setting: Setting) -> Iterator[Client]:
    with tenure.connect(setting.url) as coordinator:
        task = declare(coordinator, setting)

        def submit_many(numbers: Sequence[int]) -> None:
            task.submit_many((number, number) for number in numbers)

        yield Client(
            lambda number: task.submit(number, number),
            submit_many,
            lambda: not any(coordinator.jobs.runs("task")),
        )


def counted(method: Callable[..., Any]) -> Callable[..., Any]:
    def request(*args: Any, **options: Any) -> Any:
        requests.append(None)
        return method(*args, **options)

    return request


def work(setting: Setting, ready: Callable[[], object]) -> None:
    if setting.load.customers == 1:
        for name in ("_call", "acquire", "acquire_all", "release"):
            setattr(BackendAccess, name, counted(getattr(BackendAccess, name)))
    coordinator = tenure.connect(setting.url)
    ready()
    tenure.serve(coordinator, declare(coordinator, setting))

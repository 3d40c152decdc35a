"""Sample code for type checkers, which is never executed. Exactly the lines with ``type: ignore`` must be errors.

mypy verifies this because it reports unused ignore comments. ``test_typing.py`` does the same with pyright.
"""

# mypy: allow-untyped-defs

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from typing import Any
from uuid import UUID

import tenure
import tenure.aio
from tenure.integrations import django, flask, starlette
from tenure.jobs import AsyncJob, AsyncRun, Job, Run, RunState
from tenure.testing import JobDriver


def blocking(coordinator: tenure.Coordinator, now: datetime) -> RunState:
    @tenure.job(coordinator, "mail", timeout=30)
    def mail(run: Run, address: str, copies: int = 1, *, verbose: bool = False) -> None: ...

    mail.submit(17, "ada")
    mail.submit(17, "ada", 2, at=now)
    mail.submit(17, "ada", delay=60)
    mail.submit(17)  # type: ignore[call-overload]
    mail.submit(17, 2)  # type: ignore[call-overload]
    mail.submit(17, "ada", "2")  # type: ignore[call-overload]
    mail.submit(17, "ada", 2, 3)  # type: ignore[call-overload]
    mail.submit(17, address="ada")  # type: ignore[call-overload]
    mail.submit(17, "ada", delay="soon")  # type: ignore[call-overload]
    mail.submit(1.5, "ada")  # type: ignore[call-overload]
    mail.run(17, 2)  # type: ignore[call-overload]
    mail.run(17, "ada", delay=60)  # type: ignore[call-overload]
    mail.submit_many([(17, "ada")], delay=60)
    mail.submit_many((f"{now}:{number}", "ada", number) for number in range(3))
    mail.submit_many([(17, 2)])  # type: ignore[list-item]
    numbers = [(17, 2)]
    mail.submit_many(numbers)  # type: ignore[arg-type]
    functools.partial(mail.submit, 17, "ada")()
    tenure.job(coordinator, "typo", timeuot=30)  # type: ignore[call-arg]  # a misspelled option
    with mail as started:
        started.submit(17, 2)  # type: ignore[call-overload]
    return mail.run(17, "ada")


def other_signatures(coordinator: tenure.Coordinator, key: UUID, options: dict[str, Any]) -> None:
    @tenure.job(coordinator, "none")
    def none(run: Run) -> None: ...

    @tenure.job(coordinator, "many")
    def many(run: Run, a: int, b: int, c: int, d: int, e: int, f: int, g: UUID | None) -> None: ...

    @tenure.job(coordinator, "variadic")
    def variadic(run: Run, *numbers: float) -> None: ...

    @tenure.job(coordinator, "options", **options)
    def with_options(run: Run, number: int) -> None: ...

    @tenure.job(coordinator, "setting", timeout=options["timeout"])
    def with_setting(run: Run, number: int) -> None: ...

    @tenure.job(coordinator, "nightly", cron="@daily")
    def nightly(run: Run) -> None:
        with_setting.submit_many((f"{run.due.date()}:{number}", number) for number in range(3))
        run.due.day_of_week()  # type: ignore[union-attr]

    with_setting.submit(key, "1")  # type: ignore[arg-type]
    none.submit(id=key)
    none.submit(key, 1)  # type: ignore[call-overload]
    many.submit(key, 1, 2, 3, 4, 5, 6, key, delay=1)
    many.submit(key, 1, 2, 3, 4, 5, 6, "key")  # type: ignore[arg-type]
    variadic.submit(key)
    variadic.submit(key, 1, 2.5)
    variadic.submit(key, "1")  # type: ignore[call-overload]
    with_options.submit(key, 1)
    tenure.job(coordinator, "lambda")(lambda run, anything: None).submit(key, [1])

    jobs: list[Job] = [none, many, variadic]
    jobs[0].submit_many([[key, 1, "a"]])
    jobs[0].submit(key, 1, "a", 3, 4, 5, 6, 7)
    precise: Job[Callable[[Run, float], object]] = variadic
    precise.submit(key, "1")  # type: ignore[arg-type]
    JobDriver([none, many])


async def awaited(coordinator: tenure.aio.Coordinator, rows: AsyncIterator[tuple[int, str]]) -> bool:
    @tenure.aio.job(coordinator, "mail")
    async def mail(run: AsyncRun, address: str, copies: int = 1) -> None: ...

    jobs: list[AsyncJob] = [mail]
    await jobs[0].submit(17)
    await asyncio.create_task(mail.run(17, "ada", 2))
    await mail.submit(17, 2)  # type: ignore[call-overload]
    await mail.submit_many(rows)
    await mail.submit_many([(17, "ada", 2)])
    await mail.submit_many([(17, 2)])  # type: ignore[list-item]
    await mail.run(17)  # type: ignore[call-overload]
    return await mail.submit(17, "ada", delay=60)


async def frameworks(in_flask: flask.Tenure, in_fastapi: starlette.Tenure) -> list[bool]:
    @django.job("mail")
    def mail(run: Run, address: str = "") -> None: ...

    @django.job("untyped")
    def untyped(run, address, copies=1):
        pass

    @in_flask.job("report")
    def report(run: Run) -> None: ...

    @in_fastapi.job("mail", max_attempts=3)
    async def mail_async(run: AsyncRun, address: str) -> None: ...

    mail.submit(17, 2)  # type: ignore[call-overload]
    await mail_async.submit(17, 2)  # type: ignore[arg-type]
    untyped.submit(17, "ada")
    untyped.submit(17, "ada", 2, delay=60)
    return [mail.submit(17), report.submit(17), await mail_async.submit(17, "ada")]

"""Check that each framework isolates runs as it does requests, and supports the job options."""

from __future__ import annotations

import asyncio
import contextvars
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.cli.support_cli import environ
from tests.integrations.support_job_options import Options, wait_until_done
from tests.jobs.support_jobs import QUICK
from tests.support.project_files import ROOT


def test_django(tmp_path: Path) -> None:
    pytest.importorskip("django")
    command = [sys.executable, "-m", "tests.integrations.program_django_isolation", str(tmp_path / "db.sqlite3")]
    ended = subprocess.run(command, cwd=ROOT, env=environ({}), capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]


@pytest.mark.quick
def test_flask() -> None:
    flask, orm = pytest.importorskip("flask"), pytest.importorskip("sqlalchemy.orm")
    from tenure.integrations.flask import Tenure

    app = flask.Flask(__name__)
    app.config["TENURE"] = {"CONNECT": "local"}
    jobs, session = Tenure(app), orm.scoped_session(orm.sessionmaker())
    seen: list[object] = []
    torn_down: list[bool] = []

    def teardown(error: BaseException | None) -> None:
        if "user" in flask.g:
            session.remove()
            torn_down.append(error is not None)

    def work(run: Any) -> None:
        seen.append((flask.g.get("user"), session.info.get("user")))
        flask.g.user = session.info["user"] = "ada"
        assert run.attempt > 1 or run.id == "b"

    async def work_async(run: Any) -> None:
        work(run)

    app.teardown_appcontext(teardown)
    declared = [jobs.job(function.__name__, concurrency=1, **QUICK)(function) for function in (work, work_async)]
    options = Options(jobs.job, jobs.coordinator, lambda: flask.current_app.name)
    options.check_with_driver()
    jobs._start()
    try:
        options.check_with_workers()
        for job in declared:
            wait_until_done(jobs.coordinator, job, "ab")
    finally:
        jobs._stop()
    assert seen == [(None, None)] * 6
    assert torn_down == [True, False, False] * 2


def test_fastapi() -> None:
    pytest.importorskip("starlette")
    extension = pytest.importorskip("sqlalchemy.ext.asyncio")
    from tenure.integrations.starlette import Tenure

    jobs, user = Tenure("local"), contextvars.ContextVar("user", default="")
    of_task = extension.async_scoped_session(extension.async_sessionmaker(), asyncio.current_task)
    seen: list[object] = []

    def check_and_pollute(info: dict[str, str]) -> None:
        seen.append((user.get(), info.get("user")))
        user.set("ada")
        info["user"] = "ada"

    async def work_async(run: Any) -> None:
        check_and_pollute(of_task.info)

    declared = [
        # Blocking runs reuse threads, as the requests to a blocking endpoint do, so skip the session check.
        jobs.job("run", concurrency=1)(lambda run: check_and_pollute({})),
        jobs.job("run_async", concurrency=1)(work_async),
    ]
    options = Options(jobs.job, jobs.coordinator)
    options.check_with_driver()

    async def main() -> None:
        async with jobs.lifespan():
            await asyncio.to_thread(options.check_with_workers)
            for job in declared:
                await asyncio.to_thread(wait_until_done, jobs.coordinator, job, "ab")

    asyncio.run(main())
    assert seen == [("", None)] * 4

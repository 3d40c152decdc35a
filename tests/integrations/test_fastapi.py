"""The application of docs/integrations/fastapi.md under real servers, with several workers that are killed."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.docs.markdown import at_ports, examples, typed
from tests.docs.support_terminals import Reader
from tests.support import eventually
from tests.support_cluster import NodeGroup, free_ports

pytest.importorskip("fastapi")
pytest.importorskip("uvicorn")
pytest.importorskip("uvicorn_worker")
httpx = pytest.importorskip("httpx")

PAGE, SCHEDULE = examples("docs/integrations/fastapi.md").values()
NODES = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
Serve = Callable[..., str]


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Serve]:
    """``serve(program, command)`` starts a server in a session of its own and returns its address."""
    started: list[subprocess.Popen[bytes]] = []

    def start(program: str, *command: str) -> str:
        port = free_ports(1)[0]
        name = f"app{len(started)}"
        (tmp_path / f"{name}.py").write_text(program.replace("PORT", str(port)))
        words = [word.replace("PORT", str(port)).replace("APP", f"{name}:app") for word in command]
        with (tmp_path / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *words], cwd=tmp_path, env=environ(), stdout=log, stderr=log, start_new_session=True
            )
        started.append(process)
        url = f"http://127.0.0.1:{port}"
        eventually(lambda: status(f"{url}/openapi.json") == 200, 30.0, "it serves\n" + (tmp_path / f"{name}.log").read_text())
        return url

    yield start
    for process in started:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def status(url: str) -> int:
    try:
        return int(httpx.get(url, timeout=5).status_code)
    except httpx.HTTPError:
        return 0


@pytest.mark.parametrize(
    "command",
    [
        ("uvicorn", "APP", "--port", "PORT", "--workers", "3"),
        ("gunicorn", "APP", "-b", "127.0.0.1:PORT", "-w", "3", "-k", "uvicorn_worker.UvicornWorker"),
    ],
    ids=["uvicorn", "gunicorn"],
)
def test_the_work_runs_in_one_worker_and_goes_on_when_that_is_killed(
    command: Sequence[str], serve: Serve, tenure_group: NodeGroup, tmp_path: Path
) -> None:
    tenure_group.start()
    ran = tmp_path / "ran"
    line = f"open({str(ran)!r}, 'a').write(f'{{__import__(\"os\").getpid()}}\\n')"
    program = PAGE.replace(NODES, tenure_group.endpoints).replace('print("prices refreshed", flush=True)', line)
    program = program.replace("sleep(1)", "sleep(0.2)").replace('{"prices": refresh_prices}', '{"prices": refresh_prices}, options=BRIEF')
    program = program.replace("app = FastAPI", "import tenure\nBRIEF = tenure.ElectionOptions(lease_time=3)\napp = FastAPI")
    url = serve(program, *command)

    def workers(since: int = 0) -> set[int]:
        """Those that did some work after the first ``since`` times."""
        eventually(lambda: ran.exists() and len(ran.read_text().split()) >= since + 5, 20.0, "the work runs")
        return set(map(int, ran.read_text().split()[since:]))

    (first,) = workers()
    os.kill(first, signal.SIGKILL)
    (second,) = workers(since=len(ran.read_text().split()) + 1)
    assert second != first
    eventually(lambda: status(f"{url}/readyz") == 200, 10.0, "it is ready")


def test_a_schedule_runs_in_a_lifespan_of_your_own(serve: Serve, tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    serve(SCHEDULE.replace(NODES, tenure_group.endpoints).replace("every=60", "every=0.2"), "uvicorn", "APP", "--port", "PORT")
    eventually(lambda: "invoices sent for" in (tmp_path / "app0.log").read_text(), 20.0, "the schedule runs")


def test_a_request_is_sent_on_to_the_leader(serve: Serve, tenure_group: NodeGroup) -> None:
    tenure_group.start()
    program = PAGE.replace(NODES, tenure_group.endpoints).replace('leader("prices")', 'leader("prices", redirect=True)')
    program = program.replace("refresh_prices})", 'refresh_prices}, url="http://127.0.0.1:PORT")')
    first, second = (serve(program, "uvicorn", "APP", "--port", "PORT") for _ in range(2))
    path = "/prices/reset?all=1"

    def leaders() -> list[str]:
        return [url for url in (first, second) if httpx.post(url + path).status_code == 200]

    eventually(lambda: len(leaders()) == 1, 20.0, "one of them leads")
    (leading,) = leaders()
    assert httpx.get(f"{leading}/healthz").json() == {"leads": ["prices"]}
    other = first if leading == second else second
    assert httpx.post(f"{other}/prices%2Freset").headers["location"] == f"{leading}/prices%2Freset"
    sent_on = httpx.post(other + path, follow_redirects=True)
    assert (sent_on.status_code, str(sent_on.url), sent_on.json()) == (200, leading + path, "done by the leader")


def test_the_application_serves_although_no_node_answers_and_works_when_one_does(serve: Serve, tmp_path: Path) -> None:
    ports = free_ports(3)
    url = serve(at_ports(PAGE, ports), "uvicorn", "APP", "--port", "PORT")
    refused = httpx.post(f"{url}/prices/reset")
    assert refused.status_code == 503
    assert "does not lead" in refused.text
    assert status(f"{url}/readyz") == 503
    assert httpx.get(f"{url}/healthz").json() == {"leads": []}
    with Reader(tmp_path, ports) as reader:
        reader.start(typed("docs/integrations/fastapi.md", "tenure node"))
        eventually(lambda: "prices refreshed" in (tmp_path / "app0.log").read_text(), 30.0, "one node is enough")


def test_work_that_awaited_something_cancelled_begins_again(monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations import starlette

    calls: list[int] = []

    async def work() -> None:
        calls.append(len(calls))
        if len(calls) == 1:
            broken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            broken.cancel()
            await broken

    async def main() -> None:
        async with tenure.aio.local() as coordinator:
            leadership = starlette.Leadership(coordinator)
            await asyncio.wait_for(leadership.lead("prices", work, tenure.ElectionOptions()), 10)

    monkeypatch.setattr(starlette, "PAUSE_S", 0.0)
    asyncio.run(main())
    assert calls == [0, 1]


def test_the_lease_carries_the_url_also_with_options() -> None:
    from fastapi import FastAPI

    from tenure.integrations.starlette import lifespan

    async def nodes() -> Any:
        return tenure.aio.local()

    async def main() -> None:
        app, leads = FastAPI(), asyncio.Event()

        async def work() -> None:
            leads.set()
            await asyncio.Event().wait()

        async with lifespan(nodes, {"prices": work}, url="http://web-1", options=tenure.ElectionOptions(lease_time=3))(app):
            await leads.wait()
            assert (await app.state.tenure.coordinator.state("prices")).leader.node_id == "http://web-1"

    asyncio.run(main())


@pytest.mark.shows("J9")
def test_pause_after_failed_work_grows(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    from tenure.integrations import starlette

    errors = [OSError() for _ in range(3)]

    async def work() -> None:
        if errors:
            raise errors.pop()

    async def main() -> None:
        async with tenure.aio.local() as coordinator:
            await starlette.Leadership(coordinator).lead("prices", work, tenure.ElectionOptions())

    monkeypatch.setattr(starlette, "PAUSE_S", 0.01)
    asyncio.run(main())
    assert [line.rpartition("=")[2] for line in caplog.messages if "work_raised" in line] == ["0.01", "0.02", "0.04"]


@pytest.mark.parametrize("work", [{"prices": status}, {"prices": "refresh"}, {"": None}], ids=["def", "text", "name"])
def test_work_that_could_never_run_is_refused(work: Any) -> None:
    from tenure.integrations.starlette import lifespan

    with pytest.raises(tenure.UsageError):
        lifespan(NODES, work)

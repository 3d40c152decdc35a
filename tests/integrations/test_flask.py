"""Tests that run the application in docs/flask.md under Gunicorn and the ``flask`` command."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.docs.markdown import examples, mail_helper, typed
from tests.integrations.support import PRINT_IF_WORKING, Servers, with_pid_output
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.services import MailServer
from tests.testing.support_plugin import run_pytest

pytest.importorskip("flask")
httpx = pytest.importorskip("httpx")

FILES = {f"{name}.py": text for name, text in examples("docs/flask.md").items()} | mail_helper()
QUICK = {
    **FILES,
    "shop.py": with_pid_output(FILES["shop.py"]),
}


def sign_up(port: int) -> bool:
    try:
        return bool(httpx.post(f"http://127.0.0.1:{port}/users/ada", timeout=10).status_code == 200)
    except httpx.HTTPError:
        return False


def test_leader_runs_in_one_gunicorn_worker_and_fails_over_after_kill(tmp_path: Path) -> None:
    port = free_ports(1)[0]
    with (
        MailServer() as mail,
        Servers(tmp_path, {**QUICK, "shop.py": QUICK["shop.py"].replace("localhost:8025", mail.address)}) as servers,
    ):
        mail.start()
        line = typed("docs/flask.md", "gunicorn wsgi")
        master = servers.start(f"{line.strip()} --preload -b 127.0.0.1:{port}")
        (first,) = servers.leaders()
        os.kill(first, signal.SIGKILL)
        assert all(sign_up(port) for _ in range(3))
        (second,) = servers.leaders()
        assert len({master.pid, first, second}) == 3
        eventually(lambda: mail.mails, 40.0, "the mail arrives")
        assert servers.stop() == [0]
        assert mail.recipients() == ["ada"]
        assert "Traceback" not in servers.log()


def test_only_run_and_work_commands_start_jobs(tmp_path: Path) -> None:
    port = free_ports(1)[0]
    with Servers(tmp_path, QUICK, TENURE_CONNECT="sqlite:///tenure.db") as servers:
        servers.run("flask routes")
        assert not (tmp_path / "tenure.db").exists()
        worker = servers.start("flask --app shop tenure work")
        assert servers.leaders() == {worker.pid}
        assert "cleanup" in servers.run("flask --app shop tenure jobs list --json")
        assert servers.stop() == [0]
        server = servers.start(f"flask run --port {port}")
        eventually(lambda: sign_up(port), 30.0, "the server is up")
        assert servers.leaders() == {server.pid}


@pytest.mark.parametrize(
    "line",
    [
        "flask routes",
        "flask shell </dev/null",
        "gunicorn wsgi:app --check-config",
    ],
)
def test_command_that_only_loads_the_application_starts_no_work(line: str, tmp_path: Path) -> None:
    files = {**FILES, "wsgi.py": FILES["wsgi.py"] + PRINT_IF_WORKING}
    with Servers(tmp_path, files, TENURE_CONNECT="sqlite:///tenure.db") as servers:
        assert "working: False" in servers.run(line)
    assert not (tmp_path / "tenure.db").exists()


def test_work_that_is_declared_after_the_start_is_refused(tmp_path: Path) -> None:
    late = (
        "import flask, tenure.integrations.flask as f\njobs = f.Tenure(flask.Flask('a'))\n"
        "jobs.start()\njobs.job('late')(print)"
    )
    with Servers(tmp_path, {"late.py": late}, TENURE_CONNECT="local") as servers:
        assert "would never run" in servers.run("python late.py", 1)


def test_documented_unit_tests_pass_without_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TENURE_CONNECT", raising=False)
    result = run_pytest(tmp_path, FILES)
    assert "3 passed" in result.stdout, result.stdout + result.stderr


POOL_AT_EXIT = """
import threading, flask
from tenure.integrations.flask import Tenure
from tenure.testing import eventually

jobs, started = Tenure(flask.Flask("shop")), threading.Event()

@jobs.job("render")
def render(run):
    from concurrent.futures import ProcessPoolExecutor

    with ProcessPoolExecutor(1) as pool:
        pool.submit(int).result()
        started.set()
        eventually(jobs._runners.get()._stop.done, 60)
        print("result", pool.submit(int, "17").result(), flush=True)

if __name__ == "__main__":
    jobs.start()
    render.submit("a")
    started.wait()
"""


def test_job_can_use_a_process_pool_while_its_process_exits(tmp_path: Path) -> None:
    with Servers(tmp_path, {"pool.py": POOL_AT_EXIT}, TENURE_CONNECT="local") as servers:
        assert "result 17" in servers.run("python pool.py")

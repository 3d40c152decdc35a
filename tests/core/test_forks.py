"""Objects created at import time work in forked workers, whether or not Python's at-fork hooks run."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.support_cli import environ
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports

PROGRAM = str(Path(__file__).with_name("program_forks.py"))


def check(output: str, workers: int, state: str) -> None:
    reports = [json.loads(line.partition(" ")[2]) for line in output.splitlines() if line.startswith("report ")]
    assert len(reports) == workers, output
    assert sum(report["token"] is not None for report in reports) == 1
    assert len({node_id for report in reports for node_id in report["node_ids"]}) == workers
    assert [report["parents"] for report in reports] == [
        ["lost", "process_forked", 0.0] if state == "busy" else None
    ] * workers


def run(directory: Path, *arguments: str) -> str:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", PROGRAM, *arguments]
    done = subprocess.run(
        command, cwd=directory, env=environ(), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


@pytest.mark.shows("D2", "J1", "J2")
@pytest.mark.parametrize("state", ["idle", "busy"])
@pytest.mark.parametrize("fork", ["python", "c"])
def test_each_child_is_a_separate_client(fork: str, state: str, tmp_path: Path) -> None:
    with NodeGroup(tmp_path, size=1) as group:
        output = run(tmp_path, group.endpoints, fork, "connect", state)
    check(output, 2, state)
    assert output.count('"threads_at_import": 1}') == 2


@pytest.mark.shows("D2")
def test_child_of_an_embedded_node_is_its_client(tmp_path: Path) -> None:
    check(run(tmp_path, f"127.0.0.1:{free_ports(1)[0]}", "python", "join", "busy"), 2, "busy")


@pytest.mark.shows("J1", "J2")
@pytest.mark.parametrize("state", ["idle", "busy"])
def test_only_one_uwsgi_worker_leads(state: str, tmp_path: Path) -> None:
    uwsgi = shutil.which("uwsgi", path=Path(sys.executable).parent) or pytest.skip("uWSGI is not installed")
    log = tmp_path / "log"
    options = (
        f"--master --enable-threads --processes 4 --die-on-term --socket {tmp_path}/socket --home {sys.prefix} "
        f"--wsgi-file {PROGRAM}"
    )
    with NodeGroup(tmp_path, size=1) as group, log.open("ab") as output:
        variables = environ({"FORKS_ARGUMENTS": f"{group.endpoints} uwsgi connect {state}"})
        with subprocess.Popen([uwsgi, *options.split()], env=variables, stdout=output, stderr=output) as server:
            try:
                eventually(lambda: log.read_text().count("report {") == 4 or "Traceback" in log.read_text(), 60)
            finally:
                server.terminate()
    check(log.read_text(), 4, state)

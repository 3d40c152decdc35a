"""The programs and lines of README run as they stand; only their ports are moved to free ones."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.cli.support_cli import environ
from tests.docs.markdown import at_ports, examples, markdown_files, typed
from tests.docs.support_terminals import Reader, ports_of
from tests.docs.test_pages import PRINTED
from tests.support import eventually
from tests.support_cluster import NodeGroup, free_ports

EXAMPLES = examples("README.md")


def test_every_example_is_run_here() -> None:
    assert set(EXAMPLES) == {"asyncio", "embedded"}
    elsewhere = {Path(name).stem.replace("_", "-") for name in markdown_files() if examples(name)} - {"README"}
    files = [path for room in ("docs", "integrations") for path in (Path(__file__).parent.parent / room).glob("test_*.py")]
    tested = {path.stem.removeprefix("test_").replace("_", "-") for path in files}
    assert elsewhere <= tested | set(PRINTED), "each page with examples is in test_pages.py, or has a test_….py of its own"
    assert {"electors", "fencing", "security"} <= elsewhere


def run_example(name: str, ports: list[int], directory: Path) -> str:
    path = directory / f"example_{name}.py"
    path.write_text(at_ports(EXAMPLES[name], ports))
    result = subprocess.run(
        [sys.executable, "-W", "error", str(path)],
        cwd=directory,
        env=environ(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert not result.stderr
    return result.stdout


def test_the_asyncio_program_leads(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tokens = [int(run_example("asyncio", ports_of(tenure_group), tmp_path).rpartition("refreshed under token ")[2]) for _ in range(2)]
    assert tokens[0] < tokens[1]


def test_the_backup_runs_once(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    with Reader(tmp_path, ports_of(tenure_group)) as reader:
        reader.save("backup.sh", "#!/bin/sh\necho saved")
        lock = typed("README.md", "tenure lock")
        assert "saved" in reader.run(lock)
        assert "saved" not in reader.run(lock, status=75)


def test_the_embedded_schedule_runs_each_time_once_and_outlives_an_outage(tmp_path: Path) -> None:
    """Its night is a second here. One process is killed, then another; then one comes back."""
    program = tmp_path / "embedded.py"
    daily = EXAMPLES["embedded"]
    assert "every=24 * 60 * 60" in daily
    program.write_text(at_ports(daily, free_ports(3)).replace("every=24 * 60 * 60", "every=1").replace("due.date()", "due"))
    output = tmp_path / "output"

    def start(number: int) -> subprocess.Popen[bytes]:
        with output.open("ab") as file:
            command = [sys.executable, str(program), str(number)]
            return subprocess.Popen(command, cwd=tmp_path, env=environ(), stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def reports() -> list[str]:
        return [line for line in output.read_text().splitlines() if line.startswith("report for ")]

    def goes_on(what: str) -> None:
        before = len(reports())
        eventually(lambda: len(reports()) >= before + 3, 40.0, f"reports {what}")

    processes = [start(number) for number in range(3)]
    try:
        goes_on("by three")
        processes[0].kill()
        goes_on("after the first is killed")
        processes[1].kill()
        eventually(lambda: "schedule.retry" in output.read_text(), 40.0, "an outage is in the log")
        processes.append(start(0))
        goes_on("after the outage")
        assert processes[2].poll() is None
    finally:
        for process in processes:
            process.kill()
            process.wait()
    assert len(reports()) == len(set(reports()))

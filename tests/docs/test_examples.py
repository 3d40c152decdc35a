"""Runs the examples in the README."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

import tenure
from tenure.cli.child_process import free_ports
from tests.docs.markdown import blocks, examples, markdown_files, typed
from tests.docs.support_pages import PRINTED
from tests.docs.support_terminals import Reader, as_replica, create_credentials, the_one_of
from tests.support import eventually
from tests.support.project_files import read

EXAMPLES = examples("README.md")


def test_every_example_is_run_here() -> None:
    assert set(EXAMPLES) == {"election", "production", "store"}
    elsewhere = {Path(name).stem.replace("_", "-") for name in markdown_files() if examples(name)} - {"README"}
    files = [
        path for room in ("docs", "integrations") for path in (Path(__file__).parent.parent / room).rglob("test_*.py")
    ]
    tested = {path.stem.removeprefix("test_").replace("_", "-") for path in files}
    assert elsewhere <= tested | {Path(page).name for page in PRINTED}, (
        "each page with examples is in test_pages.py, or has a test_….py of its own"
    )
    assert {"electors", "locks", "security"} <= elsewhere


@pytest.mark.parametrize(
    "how", [signal.SIGKILL, pytest.param(signal.SIGINT, marks=pytest.mark.quick)], ids=["kill", "ctrl-c"]
)
def test_second_process_takes_over_with_a_higher_token(tmp_path: Path, how: signal.Signals) -> None:
    with Reader(tmp_path, free_ports(9)) as reader:
        reader.save("leader.py", EXAMPLES["election"])
        first = the_one_of([reader.start("exec python leader.py")], "leader.elected")
        assert first.printed().startswith("leader.elected")
        second = reader.start("exec python leader.py")
        the_one_of([second], "leader.standby")
        assert "leader.elected" not in second.printed()
        reader.run(re.findall(r"`(echo .*?)`", read("README.md"))[0])
        eventually((tmp_path / "first.done").exists, 30, "the file is processed")
        assert the_one_of([first, second], "processing hello") is first
        first.end(how)
        the_one_of([second], "leader.elected")
        old, new = (int(re.findall(r"leader.elected .*?token=(\d+)", each.printed())[0]) for each in (first, second))
        assert old < new
        if how == signal.SIGINT:
            assert first.process.returncode == 0


def test_health_check_reports_the_failure_that_the_readme_provokes(tmp_path: Path) -> None:
    (output,) = (block.text for block in blocks("README.md") if block.text.startswith("$ tenure health"))
    command, *printed = output.splitlines()
    with Reader(tmp_path, free_ports(9)) as reader:
        reader.save("leader.py", EXAMPLES["election"])
        the_one_of([reader.start("exec python leader.py")], "leader.elected")
        reader.run(re.findall(r"`(mkdir .*?)`", read("README.md"))[0])

        def shown() -> list[str]:
            return [without_values(line) for line in reader.run(f"{command[2:]} || true").splitlines()]

        eventually(lambda: shown() == [without_values(line) for line in printed], 60, "the output is as printed")


def without_values(line: str) -> str:
    return re.sub(r"\S*\d\S*", "N", line)


def test_standalone_nodes_do_not_reuse_the_data_of_the_first_example() -> None:
    """An address has its own data directory. A node that found that of the example would remain a group of one."""
    (address,) = re.findall(r'join\("(.*?)"', EXAMPLES["election"])
    assert address not in typed("README.md", "python -m cluster node")


def test_two_processes_lead_with_different_slots(tmp_path: Path) -> None:
    ((option, slot),) = re.findall(r"`(max_leaders=.*?)`.*`(.*?slot)`", read("README.md"))
    program = EXAMPLES["election"].replace('"consumer"', f'"consumer", {option}')
    program = program.replace("def consume(stop):", f"def consume(stop):\n    print('works on', {slot}, flush=True)")
    with Reader(tmp_path, free_ports(9)) as reader:
        reader.save("leader.py", program)
        processes = [reader.start("exec python leader.py") for _ in range(2)]
        assert the_one_of(processes, "works on 0") is not the_one_of(processes, "works on 1")


def test_election_runs_with_the_production_line_and_a_strategy(tmp_path: Path) -> None:
    (strategy,) = re.findall(r"`(strategy=.*?)`", read("README.md"))
    program = re.sub(r"coordinator = .*\n", EXAMPLES["production"], EXAMPLES["election"])
    with Reader(tmp_path) as reader:
        create_credentials(reader)
        reader.save("leader.py", program.replace('"consumer"', f'"consumer", {strategy}'))
        the_one_of([reader.start(as_replica("python leader.py", number)) for number in (1, 2, 3)], "leader.elected")


def test_election_runs_with_the_line_for_postgresql(postgres: str, tmp_path: Path) -> None:
    line = re.sub(r'"postgresql:.*?"', repr(postgres), EXAMPLES["store"])
    with Reader(tmp_path) as reader:
        reader.save("leader.py", re.sub(r"coordinator = .*\n", line, EXAMPLES["election"]))
        the_one_of([reader.start("exec python leader.py") for _ in range(2)], "leader.elected")


def test_the_same_line_starts_three_nodes_which_keep_their_data(tmp_path: Path) -> None:
    line = "exec " + typed("README.md", "python -m cluster node")
    with Reader(tmp_path) as reader:
        addresses = [f"127.0.0.1:{port}" for port in reader.ports]
        nodes = [reader.start(line) for _ in addresses]
        for address in addresses:
            the_one_of(nodes, f"node {address} is ready")
        with tenure.connect(addresses, timeout=30) as client:
            client.records.put("kept", b"yes")
            eventually(lambda: all(each.voter for each in client.members.list()), 30, "all three have joined")
        for node in nodes:
            node.end(signal.SIGKILL)
        for _ in range(2):
            reader.start(line)
        with tenure.connect(addresses, timeout=30) as client:
            assert client.records.get("kept") is not None

"""Builds the compiled modules for arm64, and runs their tests and real nodes under QEMU.

``.ci/install-tools DIRECTORY arm`` installs the cross compiler and ``python-arm64``, the emulated interpreter.
"""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import pytest

import tenure
from tenure.cluster.raft.config import COMPACT_BYTES
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tests.cluster.faults.support_group import ELECTION_S, make_leader
from tests.ext.support import WITHOUT_TIMED_TESTS
from tests.support import eventually
from tests.support.checkout import build_in_place, copy_checkout
from tests.support.nodes import NodeGroup, NodeProcess
from tests.support.required import program

ARM, X86 = "aarch64", "x86_64"
PYTHON = "python-arm64"

pytestmark = [pytest.mark.campaign, pytest.mark.skipif(platform.machine() != X86, reason="needs an x86-64 machine")]

TESTS = (
    "tests/cluster/net/test_shared_socket.py",
    "tests/cluster/raft/test_messages_codec.py",
    "tests/cluster/storage",
    "tests/ext/wire",
    "tests/ext/table",
    "tests/formats",
    *WITHOUT_TIMED_TESTS,
    # QEMU ignores the limit on a process's memory.
    "--ignore=tests/ext/table/test_memory.py",
    # These need the git history, which the copy does not have.
    "--ignore-glob=tests/formats/test_released_*.py",
    "--deselect=tests/formats/test_earlier_samples.py::test_earlier_samples_are_those_of_their_commit",
    "--deselect=tests/formats/test_earlier_samples.py::test_no_sample_of_the_release_has_been_changed_or_removed",
    # These would spend many minutes in the tests' own Python code. Shorter tests use the same model and simulated disk.
    "--ignore=tests/ext/table/test_mutants.py",
    "--deselect=tests/ext/table/test_property.py::test_table_and_model_agree_on_long_scripts",
    "--deselect=tests/cluster/storage/test_crash.py::test_crash_at_any_call",
    "--deselect=tests/cluster/storage/test_crash.py::test_error_at_any_call",
    "--deselect=tests/cluster/storage/test_crash.py::test_failed_directory_sync",
)
RUN_PYTEST = f"import platform, sys, pytest; assert platform.machine() == {ARM!r}; sys.exit(pytest.main())"
OPTIONS = ("--election-timeout", str(ELECTION_S))
WITHIN_S = 180.0
TIMEOUT_S = 3600
# Bytes above 127 matter, because C's char is signed on x86-64 and unsigned on arm64.
ALL_BYTES = bytes(range(256))


def build_for_arm(copy: Path) -> None:
    python = program("arm", PYTHON)
    copy_checkout(copy)
    # Any command of setup.py generates the C files, which takes much longer under emulation.
    subprocess.run([sys.executable, "setup.py", "--version"], cwd=copy, check=True)
    # Debian's Python for arm64 calls aarch64-linux-gnu-gcc, which on this machine is the cross compiler.
    build_in_place(copy, python)


def arm_variables(copy: Path) -> dict[str, str]:
    # Without cached bytecode, each emulated process would take several times as long to start.
    return {"PYTHONPATH": str(copy / "src"), "PYTHONDONTWRITEBYTECODE": ""}


def run_tests(copy: Path) -> None:
    report = copy / "report.xml"
    # The default format of the report does not allow the fixture record_property.
    options = [f"--junit-xml={report}", "--override-ini=junit_family=xunit1"]
    command = [PYTHON, "-c", RUN_PYTEST, *options, *TESTS]
    subprocess.run(command, cwd=copy, env=os.environ | arm_variables(copy), check=True)
    skipped = [case.get("name") for case in ElementTree.parse(report).findall(".//testcase[skipped]")]
    assert not skipped


def start_on(machine: str, node: NodeProcess, copy: Path) -> None:
    """Start a node, and check that it has loaded the compiled modules of this architecture."""
    # The shell takes the host's interpreter as $0, and so leaves it out.
    node.prefix = ["sh", "-c", f'exec {PYTHON} "$@"'] if machine == ARM else []
    node.environ = arm_variables(copy) if machine == ARM else {}
    node.start()
    eventually(lambda: not node.alive or node.status(), WITHIN_S, f"the node responds on {machine}")
    assert node.alive, node.log()
    mapped = Path(f"/proc/{node.pid}/maps").read_text()
    assert set(re.findall(r"/cluster/_\w+\.cpython-\w+-(\w+)-linux", mapped)) == {machine}


class Writes:
    """Writes leases and records to a group, and checks that it still has all the earlier ones."""

    def __init__(self, coordinator: tenure.Coordinator) -> None:
        self._coordinator = coordinator
        self._tokens: dict[str, int] = {}
        self._records: dict[str, tuple[bytes, int]] = {}

    def check_and_add(self) -> None:
        coordinator = self._coordinator
        assert {lease.name: lease.token for lease in coordinator.leases()} == self._tokens
        assert {key: (found.value, found.token) for key, found in coordinator.records.list()} == self._records
        assert all(coordinator.acquire(name) is None for name in self._tokens)
        # The journal computes the checksums of short and long entries in different ways.
        for value in (ALL_BYTES, ALL_BYTES * 8):
            name = f"lease-{len(self._tokens)}"
            lease = coordinator.acquire(name, lease_time=TIMEOUT_S)
            assert lease is not None
            assert lease.token > max(self._tokens.values(), default=0)
            coordinator.records.put(name, value, lease=lease)
            self._tokens[name] = lease.token
            self._records[name] = (value, lease.token)


def force_snapshot(coordinator: tenure.Coordinator, node: NodeProcess) -> None:
    """Fill the journal until the node has written a snapshot and deleted the oldest entries."""
    compactions = node.log().count("raft.compacted")
    for _ in range(COMPACT_BYTES // RECORD_VALUE_MAX_BYTES):
        coordinator.records.put("filler", bytes(RECORD_VALUE_MAX_BYTES))
    coordinator.records.delete("filler")
    eventually(lambda: node.log().count("raft.compacted") > compactions, WITHIN_S, "a snapshot")


def move_data_directory(copy: Path, directory: Path) -> None:
    """Move a single node, which has no other source for its data, from x86-64 to arm64 and back."""
    group = NodeGroup(directory, 1, OPTIONS)
    (node,) = group.nodes
    with closing(group), tenure.connect(group.endpoints, timeout=WITHIN_S, wait=False) as coordinator:
        writes = Writes(coordinator)
        start_on(X86, node, copy)
        writes.check_and_add()
        for reader in (ARM, X86):
            force_snapshot(coordinator, node)
            # The earlier writes are now only in the snapshot, and these are only in the journal.
            writes.check_and_add()
            node.kill()
            start_on(reader, node, copy)
            writes.check_and_add()


def run_mixed_group(copy: Path, directory: Path) -> None:
    """After the third node has died, every election and every grant needs a node of each architecture."""
    group = NodeGroup(directory, 3, OPTIONS)
    arm, x86, third = group.nodes
    with closing(group), tenure.connect(group.endpoints, timeout=WITHIN_S, wait=False) as coordinator:
        for machine, node in ((ARM, arm), (X86, x86), (X86, third)):
            start_on(machine, node, copy)
        eventually(lambda: coordinator.status().tolerates == 1, WITHIN_S, "all three nodes vote")
        writes = Writes(coordinator)

        def grants_as_leader(node: NodeProcess) -> bool:
            term = make_leader(group.endpoints, node.address)
            writes.check_and_add()
            return coordinator.status().term == term

        eventually(partial(grants_as_leader, third), WITHIN_S, "the third node grants")
        third.kill()
        group.wait_ready(WITHIN_S)
        for node in (arm, x86, arm):
            eventually(partial(grants_as_leader, node), WITHIN_S, f"{node.address} grants")


# This is a single test, because each process of the campaign would repeat the build of a fixture.
@pytest.mark.timeout(TIMEOUT_S)
def test_arm64_passes_the_tests_and_works_with_x86_64(tmp_path: Path) -> None:
    copy = tmp_path / "checkout"
    build_for_arm(copy)
    run_tests(copy)
    move_data_directory(copy, tmp_path)
    run_mixed_group(copy, tmp_path)

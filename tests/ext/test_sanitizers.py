"""Runs the tests that reach the compiled modules again, with AddressSanitizer and UndefinedBehaviorSanitizer."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ext.support import WITHOUT_TIMED_TESTS
from tests.support.checkout import build_in_place, copy_checkout
from tests.support.seeds import first_seed, seed_factor

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.skipif(sys.platform != "linux" or not shutil.which("gcc"), reason="needs GCC on Linux"),
]

# A trap lets AddressSanitizer report undefined behavior too. GCC's own library for that cannot write to a file.
FLAGS = "-fsanitize=address,undefined -fsanitize-undefined-trap-on-error -fno-omit-frame-pointer -g1 -O0"
TESTS = (
    "tests/ext/table",
    "tests/ext/wire",
    "tests/cluster/fuzz",
    "tests/cluster/net",
    "tests/cluster/raft/test_fast_path.py",
    "tests/cluster/raft/test_messages_codec.py",
    "tests/cluster/server",
    "tests/cluster/storage",
    "tests/cluster/test_restart.py",
    # These limit or measure the memory of a process, and AddressSanitizer needs much more.
    "--ignore=tests/ext/table/test_memory.py",
    "--ignore=tests/cluster/net/test_tls_memory.py",
    *WITHOUT_TIMED_TESTS,
)
COMPILED_PARSERS = ("frames", "table", "state", "peer", "journal")


def run_sanitized(copy: Path, *arguments: str) -> None:
    """Run Python in the copy. Reports go to files, because a test may not notice that one of its nodes has crashed."""
    variables = {
        "LD_PRELOAD": subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip(),
        # Python does not free all of its memory when it exits.
        "ASAN_OPTIONS": f"detect_leaks=0:handle_sigill=1:handle_sigtrap=1:log_path={copy}/report",
        # Python's own allocator would hide the bounds of small objects.
        "PYTHONMALLOC": "malloc",
        "PYTHONPATH": str(copy / "src"),
    }
    status = subprocess.call([sys.executable, *arguments], cwd=copy, env=os.environ | variables)
    reports = "".join(file.read_text() for file in copy.glob("report.*"))
    if reports:
        pytest.fail(reports, pytrace=False)
    assert status == 0


@pytest.mark.timeout(7200 + 60 * seed_factor())
def test_sanitizers_find_nothing_in_the_compiled_modules(tmp_path: Path) -> None:
    copy_checkout(tmp_path)
    build_in_place(tmp_path, CC="gcc", CFLAGS=FLAGS)
    run_sanitized(tmp_path, "-m", "pytest", "-p", "no:faulthandler", *TESTS)
    budget = (f"--seed={first_seed()}", f"--seconds={30 * seed_factor()}")
    run_sanitized(tmp_path, "-m", "tests.cluster.fuzz", *budget, *COMPILED_PARSERS)

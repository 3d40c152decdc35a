"""Programs with replaced threads, clocks or interpreters: the client works there, or says at once why it cannot."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.core.test_processes import run
from tests.house import ROOT

pytestmark = [pytest.mark.shows("H6", "H12")]

PRINT_REFUSAL = """
try:
    tenure.connect("127.0.0.1:1", timeout=1)
except tenure.CoordinationError as error:
    print(type(error).__name__, error)
"""


@pytest.mark.parametrize("after_import", [False, True])
def test_replaced_threads_are_refused(after_import: bool) -> None:
    patch = """
import _thread
def start_new_thread(function, args=(), kwargs=None):
    return 1
_thread.start_new_thread = threading._start_new_thread = _thread.start_joinable_thread = threading._start_joinable_thread = start_new_thread
"""
    status, out, _, took_s = run(f"{patch if after_import else ''}import tenure\n{patch}{PRINT_REFUSAL}")
    assert status == 0
    assert out.startswith("UsageError __main__ has replaced the threads")
    assert "gthread" in out
    assert took_s < 5


def test_replaced_selectors_are_refused_where_they_would_be_used() -> None:
    patch = """
import selectors
sys.modules["uvloop"] = None
class Selector(selectors.SelectSelector):
    pass
selectors.DefaultSelector = Selector
"""
    status, out, _, _ = run(patch + PRINT_REFUSAL)
    assert status == 0
    assert out.startswith("UsageError __main__ has replaced the selectors")


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_timeouts_end_while_a_tool_stops_the_clocks(loop: str) -> None:
    patch = f"""
import time
if {loop == "asyncio"}:
    sys.modules["uvloop"] = None
time.monotonic = time.time = time.perf_counter = lambda: 1_600_000_000.0
"""
    expiry = """
with tenure.local() as coordinator:
    held = coordinator.acquire("job", lease_time=0.3)
    print(coordinator.acquire("job", wait_time=5) is not None, held.confidence)
    coordinator.close(limit=0)
"""
    status, out, _, took_s = run(patch + PRINT_REFUSAL + expiry)
    assert status == 0
    assert out.startswith("Unavailable")
    assert out.endswith("True lost\n")
    assert took_s < 8


def test_a_second_interpreter_is_refused() -> None:
    program = f"""
import sys
try:
    import _interpreters as interpreters
    other = interpreters.create("legacy")
except ImportError:
    import _xxsubinterpreters as interpreters
    other = interpreters.create(isolated=False)
interpreters.run_string(other, "import sys; sys.path[:] = " + repr(sys.path) + '''
import tenure
{PRINT_REFUSAL}
sys.stdout.flush()
''')
"""
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", program],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.stdout.startswith("UsageError this is not the process's main interpreter"), done.stderr


def test_commands_are_refused_in_a_program_frozen_into_one_file() -> None:
    status, _, err, _ = run(
        """
        from tenure.cli.main import run
        sys.frozen = True
        sys.exit(run(["lock", "job", "--connect", "127.0.0.1:1", "--", "true"], prog="tenure"))
        """
    )
    assert status == 2
    assert "frozen into one file" in err

"""Tests that the client either works or fails with a clear error under monkey-patching and unusual interpreters."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys

import pytest

from tests.core.support_processes import run
from tests.support.project_files import ROOT

pytestmark = [pytest.mark.shows("H6", "H12")]

PRINT_REFUSAL = """
try:
    tenure.connect("127.0.0.1:1", timeout=1)
except tenure.CoordinationError as error:
    print(type(error).__name__, error)
"""


@pytest.mark.shows("T6")
@pytest.mark.parametrize("after_import", [False, True])
@pytest.mark.parametrize(
    ("package", "patch"),
    [
        ("gevent", "import gevent.monkey; gevent.monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
    ids=["gevent", "eventlet"],
)
def test_green_threads_are_rejected(package: str, patch: str, after_import: bool) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    status, out, err, _ = run(f"{patch}\n{PRINT_REFUSAL}") if after_import else run(PRINT_REFUSAL, first=patch)
    assert status == 0, err
    assert re.match(rf"UsageError {package}\S* has monkey-patched threading", out)
    assert "gthread" in out


@pytest.mark.parametrize("after_import", [False, True])
def test_threads_of_tenure_work_under_gevent_without_green_threads(after_import: bool) -> None:
    if importlib.util.find_spec("gevent") is None:
        pytest.skip("gevent is not installed")
    patch = "import gevent.monkey; gevent.monkey.patch_all(thread=False)"
    program = """
import logging, tempfile
from tenure.cli.child_process import free_ports
logging.basicConfig(level="INFO", stream=sys.stdout)
ran = threading.Semaphore(0)
with tempfile.TemporaryDirectory() as directory, tenure.join(
    f"127.0.0.1:{free_ports(1)[0]}", single=True, data_dir=directory, secret="a-value-of-enough-bytes"
) as coordinator:
    with tenure.job(coordinator, "work")(lambda run: ran.release()) as job:
        for number in "123":
            job.submit(number)
            assert ran.acquire(timeout=30)
    with tenure.Lock(coordinator, "order"):
        print("locked")
"""
    status, out, err, _ = run(patch + program, within_s=60) if after_import else run(program, within_s=60, first=patch)
    assert (status, "locked" in out, "Traceback" in out + err) == (0, True, False), out + err


def test_other_greenlets_run_while_one_waits_for_a_job() -> None:
    if importlib.util.find_spec("gevent") is None:
        pytest.skip("gevent is not installed")
    program = """
began, served = threading.Event(), threading.Event()
def serve():
    while not began.is_set():
        gevent.sleep(0.01)
    served.set()
def work(run):
    began.set()
    print("served", served.wait(20))
with tenure.local() as coordinator:
    gevent.spawn(serve)
    tenure.job(coordinator, "work", timeout=60)(work).run("1")
"""
    _, out, err, _ = run(program, within_s=60, first="import gevent.monkey; gevent.monkey.patch_all(thread=False)")
    assert "served True" in out, out + err


def test_node_process_is_rejected_under_gevent() -> None:
    if importlib.util.find_spec("gevent") is None:
        pytest.skip("gevent is not installed")
    program = """
from tenure.cli.child_process import free_ports
tenure.join(f"127.0.0.1:{free_ports(1)[0]}", single=True, ephemeral=True, node_process=True)
"""
    _, _, err, _ = run(program, first="import gevent.monkey; gevent.monkey.patch_all(thread=False)")
    assert "UsageError: node_process=True does not work with gevent" in err


def test_monkey_patched_selectors_are_rejected_without_uvloop() -> None:
    patch = """
import selectors
sys.modules["uvloop"] = None
class Selector(selectors.SelectSelector):
    pass
selectors.DefaultSelector = Selector
"""
    status, out, _, _ = run(patch + PRINT_REFUSAL)
    assert status == 0
    assert out.startswith("UsageError __main__ has monkey-patched the selectors")


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_timeouts_work_when_time_module_is_frozen(loop: str) -> None:
    patch = f"""
import time
if {loop == "asyncio"}:
    sys.modules["uvloop"] = None
time.monotonic = time.time = time.perf_counter = lambda: 1_600_000_000.0
"""
    expiry = """
with tenure.local() as coordinator:
    held = coordinator.acquire("job", lease_time=0.3)
    print(coordinator.acquire("job", wait_time=20) is not None, held.confidence)
    coordinator.close(limit=0)
"""
    status, out, _, _ = run(patch + PRINT_REFUSAL + expiry)
    assert status == 0
    assert out.startswith("Unavailable")
    assert out.endswith("True lost\n")


def test_subinterpreter_is_rejected() -> None:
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
    assert done.stdout.startswith("UsageError tenure cannot run in a subinterpreter"), done.stderr


def test_lock_command_is_rejected_in_frozen_executable() -> None:
    status, _, err, _ = run(
        """
        from tenure.cli.main import run
        sys.frozen = True
        sys.exit(run(["lock", "job", "--connect", "127.0.0.1:1", "--", "true"], prog="tenure"))
        """
    )
    assert status == 2
    assert "inside a frozen executable" in err

"""Forks, and the end of the interpreter."""

from __future__ import annotations

import subprocess
import sys
import textwrap
import time

import pytest

from tenure.testing import free_ports
from tests.house import ROOT

STARTUP_S = 30.0
HEAD = """
import os, sys, threading, time, warnings
warnings.simplefilter("ignore", DeprecationWarning)
import tenure
from tenure.core.errors import LeaseLostError, UsageError
from tests.support import eventually
print(time.monotonic(), flush=True)
"""


def run(program: str, *, within_s: float = 10.0) -> tuple[int, str, str, float]:
    """Return the exit status, both outputs, and the seconds from the end of the imports to the exit."""
    done = subprocess.run(
        [sys.executable, "-c", HEAD + textwrap.dedent(program)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=STARTUP_S + within_s,
        check=False,
    )
    started, _, out = done.stdout.partition("\n")
    assert started, done.stderr
    return done.returncode, out, done.stderr, time.monotonic() - float(started)


@pytest.mark.shows("D2")
def test_forked_child_cannot_use_a_local_coordinator() -> None:
    status, out, err, _ = run(
        """
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=30)
        pid = os.fork()
        if pid == 0:
            calls = (lambda: coordinator.acquire("x"), lambda: coordinator.state("job"), lease.release, lease.extend,
                     coordinator.__enter__, coordinator.leases)
            for call in calls:
                try:
                    call()
                except UsageError as error:
                    print("child", "fork" in str(error))
            try:
                lease.check()
            except LeaseLostError as error:
                print("child", "fork" in str(error), lease.confidence, lease.remaining(), lease.lost.is_set())
            try:
                with lease:
                    print("entered")
            except LeaseLostError:
                print("child not entered")
            # The ordinary end of an interpreter, atexit and all.
            sys.exit(7)
        _, status = os.waitpid(pid, 0)
        print("parent", os.waitstatus_to_exitcode(status), lease.confidence, coordinator.acquire("job"), lease.release())
        coordinator.close()
        """
    )
    assert status == 0
    assert "Traceback" not in err
    assert out.split("\n") == ["child True"] * 6 + [
        "child True lost 0.0 True",
        "child not entered",
        "parent 7 held None True",
        "",
    ]


@pytest.mark.parametrize(
    "ending",
    ["", "coordinator.close(limit=0.1)", "sys.exit(0)", "del coordinator, lease", "coordinator.close(limit=0)"],
)
@pytest.mark.shows("D3")
def test_the_interpreter_ends_without_hanging(ending: str) -> None:
    status, _, err, took = run(
        f"""
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=30, auto_extend=True)
        assert lease.release()
        lease = coordinator.acquire("other", lease_time=30)
        {ending}
        """
    )
    assert status == 0
    assert "Traceback" not in err
    assert took < 8


@pytest.mark.parametrize("forked", [False, True])
@pytest.mark.shows("D3")
def test_the_end_of_the_interpreter_finishes_releases_and_leaves_held_leases_alone(forked: bool) -> None:
    status, out, err, _ = run(
        f"""
        import atexit
        from tenure.cluster.client.backend import raft_of
        # As a server that loads its application before it forks its workers.
        if {forked} and os.fork():
            os.wait()
            os._exit(0)
        coordinator = tenure.local()
        node = raft_of(coordinator).dispatcher.link._connector.node
        held = coordinator.acquire("held", lease_time=30)
        let_go = coordinator.acquire("let_go", lease_time=30)
        rows = lambda name: len(node.server.table.rows(name, node.server.table.time_ms))
        import tenure.core.runtime.io_thread as host
        # Handlers run in the reverse order: look after the client's own.
        atexit.unregister(host._leave_all)
        atexit.register(lambda: print(rows(b"held"), rows(b"let_go")))
        atexit.register(host._leave_all)
        let_go.release_soon()
        """
    )
    assert (status, out) == (0, "1 0\n")
    assert err.startswith("client.closed_with_leases count=1")


@pytest.mark.shows("D3")
def test_a_daemon_thread_that_waits_does_not_keep_the_interpreter() -> None:
    status, _, err, took = run(
        """
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=60)
        for work in (lambda: coordinator.acquire("job", wait_time=60), lambda: lease.lost.wait()):
            threading.Thread(target=work, daemon=True).start()
        eventually(lambda: coordinator.state("job").waiters)
        """
    )
    assert status == 0
    assert "Traceback" not in err or "closed" in err
    assert took < 5


@pytest.mark.shows("D1")
def test_a_program_that_is_interrupted_in_join_ends_at_once() -> None:
    here, elsewhere = free_ports(2)
    status, out, err, took = run(
        f"""
        import asyncio
        async def main():
            nobody = ["127.0.0.1:{elsewhere}"]
            await asyncio.wait_for(tenure.aio.join("127.0.0.1:{here}", nobody, ephemeral=True, ready_timeout=20), 1)
        try:
            asyncio.run(main())
        except asyncio.TimeoutError:
            print("given up")
        """,
        within_s=60,
    )
    assert (status, out) == (0, "given up\n")
    assert "Traceback" not in err
    assert took < 10


@pytest.mark.shows("D1")
def test_a_keyboard_interrupt_ends_a_program_that_waits() -> None:
    status, out, err, took = run(
        """
        import signal
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=60)
        threading.Timer(0.3, lambda: os.kill(os.getpid(), signal.SIGINT)).start()
        try:
            with lease:
                coordinator.acquire("job", wait_time=60)
        except KeyboardInterrupt:
            print("interrupted", coordinator.state("job").leader)
        """
    )
    assert (status, out, err) == (0, "interrupted None\n", "")
    assert took < 5

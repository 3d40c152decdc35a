"""Tests for forking and for interpreter shutdown."""

from __future__ import annotations

import sys

import pytest

from tenure.testing import free_ports
from tests.core.support_processes import CLOSABLE, KEEPERS, close_in_a_finalizer, run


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
            # Exit normally, so that the atexit handlers run.
            sys.exit(7)
        _, status = os.waitpid(pid, 0)
        code = os.waitstatus_to_exitcode(status)
        print("parent", code, lease.confidence, coordinator.acquire("job"), lease.release())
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
def test_interpreter_exits_without_hanging(ending: str) -> None:
    status, _, err, _ = run(
        f"""
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=600, auto_extend=True)
        assert lease.release()
        lease = coordinator.acquire("other", lease_time=600)
        {ending}
        """
    )
    assert status == 0
    assert "Traceback" not in err


@pytest.mark.parametrize("forked", [False, True])
@pytest.mark.shows("D3")
def test_exit_completes_pending_releases_but_keeps_held_leases(forked: bool) -> None:
    status, out, err, _ = run(
        f"""
        import atexit
        from tenure._connect_raft import raft_of
        from tenure.core import shutdown
        shutdown.EXIT_S = shutdown.FLUSH_S = 20
        # Simulate a server that loads the application before forking its workers.
        if {forked} and os.fork():
            os.wait()
            os._exit(0)
        coordinator = tenure.local()
        node = raft_of(coordinator).dispatcher.link._connector.node
        held = coordinator.acquire("held", lease_time=30)
        released = coordinator.acquire("released", lease_time=30)
        rows = lambda name: len(node.server.table.rows(name, node.server.table.time_ms))
        import tenure.runtime.io_thread as host
        # atexit handlers run in reverse order, so register ours first to make it run after tenure's.
        atexit.unregister(host._run_exit_hooks)
        atexit.register(lambda: print(rows(b"held"), rows(b"released")))
        atexit.register(host._run_exit_hooks)
        released._release_soon()
        """
    )
    assert (status, out) == (0, "1 0\n")
    assert "client.closed_with_leases count=1" in err


@pytest.mark.skipif(sys.platform != "linux", reason="needs __cxa_atexit")
def test_io_event_after_the_interpreter_has_shut_down_does_not_crash_the_process() -> None:
    status, _, err, _ = run(
        """
        import asyncio, ctypes
        from tenure.runtime.env import LoopEnv
        from tenure.runtime.io_thread import IoThread
        async def watch():
            asyncio.get_running_loop().add_reader(read, print)
        read, write = os.pipe()
        io = IoThread("io", LoopEnv)
        io.run(watch())
        # C's exit handlers run after Python has shut down, in reverse order: wake the loop, and give it time to crash.
        libc = ctypes.CDLL(None)
        libc.__cxa_atexit(libc.usleep, 300_000, None)
        libc.__cxa_atexit(libc.close, write, None)
        # The loop is waiting for events once its thread has used no CPU time between two polls.
        clock, used = time.pthread_getcpuclockid(io._thread.ident), [None]
        eventually(lambda: used.append(time.clock_gettime(clock)) or used[-1] == used[-2])
        """
    )
    assert (status, err) == (0, "")


def test_exit_handler_registered_before_import_can_still_use_the_background_loop() -> None:
    status, out, err, _ = run(
        """
        from tenure.electors.runs.background import background
        async def work():
            print("running")
        background()
        """,
        first="import atexit; atexit.register(lambda: background().wait(work()))",
    )
    assert (status, out, err) == (0, "running\n", "")


@pytest.mark.parametrize("kept_by", KEEPERS.values(), ids=KEEPERS)
@pytest.mark.parametrize("kind", CLOSABLE)
def test_close_in_a_finalizer_neither_fails_nor_hangs(kind: str, kept_by: str) -> None:
    close_in_a_finalizer(kind, kept_by)


@pytest.mark.shows("D3")
def test_waiting_daemon_thread_does_not_block_exit() -> None:
    status, _, err, _ = run(
        """
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=600)
        for work in (lambda: coordinator.acquire("job", wait_time=600), lambda: lease.lost.wait()):
            threading.Thread(target=work, daemon=True).start()
        eventually(lambda: coordinator.state("job").waiters)
        """
    )
    assert status == 0
    assert "Traceback" not in err or "closed" in err


@pytest.mark.shows("D1")
def test_program_exits_promptly_after_join_is_cancelled() -> None:
    here, elsewhere = free_ports(2)
    status, out, err, _ = run(
        f"""
        import asyncio
        async def main():
            nobody = ["127.0.0.1:{elsewhere}"]
            await asyncio.wait_for(tenure.aio.join("127.0.0.1:{here}", nobody, ephemeral=True, ready_timeout=600), 1)
        try:
            asyncio.run(main())
        except asyncio.TimeoutError:
            print("given up")
        """,
    )
    assert (status, out) == (0, "given up\n")
    assert "Traceback" not in err


@pytest.mark.shows("D1")
def test_keyboard_interrupt_aborts_wait_and_releases_lease() -> None:
    status, out, err, _ = run(
        """
        import signal
        coordinator = tenure.local()
        lease = coordinator.acquire("job", lease_time=60)
        def interrupt():
            eventually(lambda: coordinator.state("job").waiters, 30)
            os.kill(os.getpid(), signal.SIGINT)
        threading.Thread(target=interrupt).start()
        try:
            with lease:
                coordinator.acquire("job", wait_time=60)
        except KeyboardInterrupt:
            print("interrupted", coordinator.state("job").leader)
        """
    )
    assert (status, out, err) == (0, "interrupted None\n", "")

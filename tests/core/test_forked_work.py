"""Tests for forking a process while tenure's worker threads are running."""

from __future__ import annotations

import pytest

from tests.core.support_processes import run

pytestmark = pytest.mark.shows("J1")


def test_child_forked_in_worker_thread_keeps_its_exit_status() -> None:
    status, out, err, _ = run(
        """
        coordinator = tenure.local()
        statuses = {}

        def job(form):
            if form not in statuses:
                if (child := os.fork()) == 0:
                    import signal
                    signal.alarm(20)
                    sys.exit(3)
                statuses[form] = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

        with tenure.scheduled(coordinator, "a", every=0.1)(lambda due: job("schedule")):
            eventually(lambda: "schedule" in statuses, 30)
        with tenure.Supervisor(coordinator, lambda: ["supervisor"], job):
            eventually(lambda: "supervisor" in statuses, 30)
        with tenure.LeaderLatch(coordinator, "b", on_elected=lambda lease: job("callback")) as latch:
            eventually(lambda: "callback" in statuses, 30)
        leader = tenure.leader(coordinator, "b", pause=60)(lambda: job("leader"))
        leader.start()
        eventually(lambda: "leader" in statuses, 30)
        leader.close()
        tenure.electors.ThreadLeaderElector(coordinator).run_if_leader("c", job, "thread").result()
        print(list(statuses.values()))
        """,
        within_s=30.0,
    )
    assert (status, out) == (0, "[3, 3, 3, 3, 3]\n"), err


def test_forked_child_can_close_but_not_serve_parents_services() -> None:
    status, out, err, _ = run(
        """
        import ctypes, signal
        # If another thread requested the GIL just before the fork, the child would wait for it forever.
        sys.setswitchinterval(100)

        def fork_without_hooks():
            # A thread that was waiting for the GIL can still leave it unusable in the child, before tenure runs there.
            for _ in range(5):
                reader, writer = os.pipe()
                if (child := ctypes.PyDLL(None).fork()) == 0:
                    signal.alarm(5)
                    for _ in range(100):
                        time.sleep(0)
                    os.write(writer, b"usable")
                    return 0
                os.close(writer)
                if os.read(reader, 6):
                    return child
                os.waitpid(child, 0)
            raise SystemExit("no child could use the GIL")

        coordinator = tenure.local()
        schedule = tenure.scheduled(coordinator, "a", every=3600)(print)
        supervisor = tenure.Supervisor(coordinator, list, print, refresh=60)
        latch = tenure.LeaderLatch(coordinator, "b")
        with schedule, supervisor, latch:
            latch.wait()
            if (child := fork_without_hooks()) == 0:
                signal.alarm(20)
                for thing in (schedule, supervisor, latch):
                    try:
                        tenure.serve(thing)
                    except UsageError as error:
                        print("after the fork" in str(error), flush=True)
                    thing.close()
                os._exit(0)
            print(os.waitpid(child, 0)[1], latch.is_leader)
        """
    )
    assert (status, out.split()) == (0, ["True", "True", "True", "0", "True"]), err


def test_forked_child_cannot_write_a_record_with_its_parents_lease() -> None:
    status, out, err, _ = run(
        """
        with tenure.connect("memory://forked") as coordinator, coordinator.acquire("job") as lease:
            if (child := os.fork()) == 0:
                try:
                    coordinator.records.put("key", b"", lease=lease)
                except LeaseLostError as error:
                    print(error.reason, flush=True)
                os._exit(0)
            os.waitpid(child, 0)
            print(coordinator.records.put("key", b"", lease=lease).token == lease.token)
        """
    )
    assert (status, out.split()) == (0, ["process_forked", "True"]), err


@pytest.mark.shows("J2")
def test_connect_to_a_host_name_leaves_no_thread() -> None:
    status, out, err, _ = run("from tests.core.program_slow_resolver import main; main()")
    assert (status, out) == (0, "1\n"), err


@pytest.mark.shows("J19")
def test_aio_serve_handles_signal_delivered_to_another_thread() -> None:
    status, _, err, _ = run(
        """
        import asyncio, signal

        async def main():
            serving = asyncio.create_task(tenure.aio.serve())
            await asyncio.sleep(0)
            threading.Timer(0.1, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM)).start()
            await serving

        asyncio.run(main())
        """,
    )
    assert status == 0, err


def test_child_cannot_serve_a_job_that_its_parent_started() -> None:
    status, out, err, _ = run(
        """
        import signal, warnings
        warnings.simplefilter("ignore", DeprecationWarning)
        with tenure.job(tenure.local(), "a")(print) as job:
            if (child := os.fork()) == 0:
                signal.alarm(20)
                try:
                    tenure.serve(job)
                except UsageError as error:
                    print("after the fork" in str(error), flush=True)
                os._exit(0)
            os.waitpid(child, 0)
        """
    )
    assert (status, out) == (0, "True\n"), err

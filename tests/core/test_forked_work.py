"""Forks around the threads that run your work."""

from __future__ import annotations

import pytest

from tests.core.test_processes import run

pytestmark = pytest.mark.shows("J1")


def test_child_of_a_job_ends_with_its_own_status() -> None:
    status, out, err, _ = run(
        """
        coordinator = tenure.local()
        statuses = {}

        def job(form):
            if form not in statuses:
                if (child := os.fork()) == 0:
                    import signal
                    signal.alarm(2)
                    sys.exit(3)
                statuses[form] = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

        with tenure.scheduled(coordinator, "a", every=0.1)(lambda due: job("schedule")):
            eventually(lambda: "schedule" in statuses)
        with tenure.recipes.Supervisor(coordinator, lambda: ["supervisor"], job):
            eventually(lambda: "supervisor" in statuses)
        tenure.LeaderLatch(coordinator, on_elected=lambda lease: job("callback")).run("b", job, "latch")
        tenure.electors.ThreadLeaderElector(coordinator).run_if_leader("c", job, "thread").result()
        print(list(statuses.values()))
        """,
        within_s=30.0,
    )
    assert (status, out) == (0, "[3, 3, 3, 3, 3]\n"), err


def test_child_can_close_but_not_serve_what_its_parent_started() -> None:
    status, out, err, _ = run(
        """
        import ctypes, signal
        # No other thread may ask for the interpreter at the fork: the child would wait for it.
        sys.setswitchinterval(100)
        coordinator = tenure.local()
        schedule = tenure.scheduled(coordinator, "a", every=3600)(print)
        supervisor = tenure.recipes.Supervisor(coordinator, list, print, refresh=60)
        latch = tenure.LeaderLatch(coordinator)
        with schedule, supervisor, latch:
            latch.start("b")
            latch.wait()
            if (child := ctypes.PyDLL(None).fork()) == 0:
                signal.alarm(3)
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


@pytest.mark.shows("J2")
def test_connect_to_a_host_name_leaves_no_thread() -> None:
    status, out, err, _ = run("from tests.core.program_slow_resolver import main; main()")
    assert (status, out) == (0, "1\n"), err


@pytest.mark.shows("J19")
def test_serve_in_asyncio_sees_a_signal_that_another_thread_gets() -> None:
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
        within_s=5.0,
    )
    assert status == 0, err


def test_child_cannot_serve_a_job_that_its_parent_started() -> None:
    status, out, err, _ = run(
        """
        import signal, warnings
        warnings.simplefilter("ignore", DeprecationWarning)
        with tenure.job(tenure.local(), "a")(print) as job:
            if (child := os.fork()) == 0:
                signal.alarm(3)
                try:
                    tenure.serve(job)
                except UsageError as error:
                    print("after the fork" in str(error), flush=True)
                os._exit(0)
            os.waitpid(child, 0)
        """
    )
    assert (status, out) == (0, "True\n"), err

"""Tests jobs that are still running when the main thread ends, and the termination of their child processes."""

from __future__ import annotations

import textwrap

import pytest

from tests.core.support_processes import run

# The first run is in its step when the main thread ends, and uses a thread pool after the job has been closed.
PROGRAM = """
import asyncio, atexit
coordinator, began = tenure.local(), threading.Event()
async def work(key):
    began.set()
    eventually(lambda: job.closed)
    await asyncio.to_thread(int)
def blocking(run):
    run.step("work", lambda key: asyncio.run(work(key)))
async def awaited(run):
    await run.step("work", work)
job = tenure.job(coordinator, "job", concurrency=1)(blocking)
job.submit("a")
job.submit("b")
atexit.register(lambda: print(*sorted(coordinator.jobs.run("job", id).state for id in "ab")))
"""
WORKERS = {
    "never closed": "job.start()",
    "closed by atexit": "job.start(); atexit.register(job.close)",
    "on another thread": """
        def main():
            with job:
                threading.main_thread().join()
        threading.Thread(target=main).start()
        """,
    "on another event loop": """
        job = tenure.aio.job(coordinator, "job", concurrency=1)(awaited)
        async def main():
            async with job:
                await asyncio.Event().wait()
        threading.Thread(target=asyncio.run, args=[main()], daemon=True).start()
        """,
}


@pytest.mark.parametrize("worker", WORKERS)
def test_exit_finishes_the_current_run_and_starts_no_other(worker: str) -> None:
    status, out, err, _ = run(f"{PROGRAM}{textwrap.dedent(WORKERS[worker])}\nbegan.wait()")
    assert (status, out) == (0, "done ready\n")
    assert "job.closed_at_exit name=job" in err


def test_exit_of_a_celery_pool_process_finishes_the_current_run() -> None:
    pytest.importorskip("celery")
    _, out, err, _ = run(
        """
        import celery, celery.signals, signal
        app = celery.Celery(broker="memory://")
        @app.task
        def start_job():
            @tenure.job(tenure.local(), "job")
            def job(run):
                os.kill(os.getppid(), signal.SIGTERM)
                run.step("work", lambda key: eventually(lambda: job.closed, 20))
                os.write(1, b"the step was saved")
            job.submit("a")
            job.start()
        start_job.delay()
        app.worker_main(["worker", "--concurrency=1"])
        """
    )
    assert "the step was saved" in out, err


def test_hung_run_does_not_block_exit() -> None:
    status, _, _, took = run(
        """
        from tenure.jobs import closing
        closing.CLOSE_JOBS_S = 0.5
        began = threading.Event()
        job = tenure.job(tenure.local(), "job")(lambda run: (began.set(), threading.Event().wait()))
        job.submit("a")
        job.start()
        began.wait()
        """
    )
    assert status == 0
    assert took > 0.5


def test_job_cannot_start_after_the_main_thread_has_ended() -> None:
    _, _, err, _ = run(
        """
        import atexit
        atexit.register(tenure.job(tenure.local(), "job")(print).start)
        """
    )
    assert "UsageError: background work cannot start, because the main thread has ended" in err


def test_child_of_a_job_can_be_terminated_although_the_application_handles_sigterm() -> None:
    _, out, err, _ = run(
        """
        import multiprocessing, signal
        signal.signal(signal.SIGTERM, lambda *_: print("handled", flush=True))
        def terminate_child(run):
            child = multiprocessing.get_context("fork").Process(target=threading.Event().wait, args=[5])
            child.start()
            child.terminate()
            child.join()
            print(child.exitcode, flush=True)
        tenure.job(tenure.local(), "job")(terminate_child).run("a")
        # The application and its own children keep the handler.
        if pid := os.fork():
            os.waitpid(pid, 0)
        signal.raise_signal(signal.SIGTERM)
        """
    )
    assert out.split() == ["-15", "handled", "handled"], err


@pytest.mark.parametrize("options", ["", ", timeout=600"], ids=["in the caller's thread", "on another thread"])
def test_ctrl_c_ends_job_run_and_frees_the_run_and_its_resources(options: str) -> None:
    _, out, err, _ = run(
        f"""
        import signal
        signal.signal(signal.SIGINT, signal.default_int_handler)
        def function(run):
            if run.attempt == 1:
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
                time.sleep(600)
        job = tenure.job(tenure.local(), "job", resources=["rows"]{options})(function)
        try:
            job.run("a")
        except KeyboardInterrupt:
            eventually(lambda: job.run("a").state == "done", 20)
            print("continued")
        """
    )
    assert out == "continued\n", err

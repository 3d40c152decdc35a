"""tenure's threads leave signals to the application, whose code keeps its own signal mask."""

from __future__ import annotations

import pytest

from tests.core.support_processes import run

pytestmark = pytest.mark.shows("L26")


def test_signal_that_the_application_blocks_stays_pending() -> None:
    status, out, err, _ = run(
        """
        import logging, queue, signal
        logging.basicConfig(level=logging.INFO, filename=os.devnull)
        signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])
        masks = queue.SimpleQueue()
        def report(*_):
            masks.put(signal.pthread_sigmask(signal.SIG_BLOCK, []))

        coordinators = tenure.local(), tenure.connect("memory://signals")
        for coordinator in coordinators:
            coordinator.acquire("lost", lease_time=30).lost.on_set(report)
            coordinator.revoke("lost")
            with tenure.electors.ThreadLeaderElector(coordinator) as elector:
                elector.run_if_leader("action", report).result()
            with tenure.job(coordinator, name="job")(report) as job:
                job.submit("run")
                assert [masks.get() for _ in range(3)] == [{signal.SIGUSR1}] * 3

        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(os.getpid(), signal.SIGTERM)
        print(signal.sigpending() == {signal.SIGTERM})
        """
    )
    assert (status, out, err) == (0, "True\n", "")

"""Heartbeats from the threads of libraries, and from code that they cannot help."""

from __future__ import annotations

import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest

import tenure
from tenure.electors.leadership.calls import current_call
from tests.support import eventually


@pytest.mark.quick
@pytest.mark.parametrize("has_context", [True, False])
def test_heartbeat_from_a_pool_counts_or_says_once_how_it_would(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture, has_context: bool
) -> None:
    counted = []

    @tenure.leader(tenure_local, "consumer", pause=3600, timeout=600)
    def consume() -> None:
        context = contextvars.copy_context()
        with ThreadPoolExecutor(2) as pool:
            for _ in range(3):
                pool.submit((lambda: context.copy().run(tenure.heartbeat)) if has_context else tenure.heartbeat)
        call = current_call.get()
        counted.append(call is not None and call.has_sent_heartbeat)

    with consume:
        eventually(lambda: counted)
    assert counted == [has_context]
    assert caplog.text.count("context.copy().run(tenure.heartbeat)") == (0 if has_context else 1)


def test_heartbeat_in_a_job_says_once_that_it_extends_nothing(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    report = tenure.job(tenure_local, "report", timeout=600)(lambda run: tenure.heartbeat())
    report.run("monday")
    report.run("tuesday")
    assert caplog.text.count("heartbeat.ignored job=report") == 1

"""A pytest plugin (``-p tests.repeat_failures``) that reruns failed tests marked ``timing`` at the end of a run.

Such a test only checks a time limit, which a busy machine can exceed. If it passes when it runs alone, it is listed as
flaky and does not fail the run. Other failures are never retried, because a real race would also pass on a rerun.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Generator
from typing import Any

import pytest

FLAKY_MAX = 3
"""If more timing tests than this fail, none is repeated."""


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Report a collection error for a test of an invariant that is marked ``timing``."""
    made = yield
    for item in made if isinstance(made, list) else [made]:
        if isinstance(item, pytest.Item) and item.get_closest_marker("timing"):
            codes = [code for mark in item.iter_markers("shows") for code in mark.args if re.fullmatch(r"I\d+", code)]
            if codes:
                raise collector.CollectError(
                    f"{item.name} tests the invariant {codes[0]}, so it cannot be marked timing"
                )
    return made


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    report = yield
    # pytest-xdist sends this attribute to the main process. A failure in a fixture is never a matter of timing.
    report.repeatable = report.when == "call" and item.get_closest_marker("timing") is not None
    return report


def pytest_configure(config: pytest.Config) -> None:
    # Only in the main process, which waits until all pytest-xdist workers have finished.
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(RepeatFailures(config))


class RepeatFailures:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        reporter: Any = self._config.pluginmanager.get_plugin("terminalreporter")
        stats = reporter.stats
        repeatable = [report for report in stats.get("failed", ()) if getattr(report, "repeatable", False)]
        if not repeatable or len(repeatable) > FLAKY_MAX:
            return
        for report in repeatable:
            reporter.ensure_newline()
            reporter.write(f"repeating {report.nodeid} alone: ")
            passed = self._passes_alone(report.nodeid)
            reporter.write_line("passed" if passed else "failed again")
            if passed:
                stats["failed"].remove(report)
                stats.setdefault("flaky", []).append(report)
        if not stats["failed"]:
            del stats["failed"]
            if not stats.get("error") and session.exitstatus == pytest.ExitCode.TESTS_FAILED:
                session.exitstatus = pytest.ExitCode.OK

    def _passes_alone(self, test: str) -> bool:
        limit = self._config.getoption("timeout", None)
        options = [] if limit is None else [f"--timeout={limit}"]
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "", *options, test]
        return subprocess.run(command, cwd=self._config.rootpath, capture_output=True, check=False).returncode == 0

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        flaky = terminalreporter.stats.get("flaky", ())
        seed = os.environ.get("PYTHONHASHSEED", "random")
        for report in flaky:
            terminalreporter.section(f"flaky: {report.nodeid}")
            terminalreporter.write_line(report.longreprtext)
        for report in flaky:
            terminalreporter.write_line(f"FLAKY PYTHONHASHSEED={seed} python -m pytest '{report.nodeid}'")

"""What every test may rely on, however the run was started.

A shell that starts a job in the background has it ignore SIGINT and SIGQUIT, and Python then never raises KeyboardInterrupt, nor do the
processes that it starts; ``lock`` leaves ignored what it finds ignored. Tests of signals must not depend on that.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator

import pytest

import pytest_tenure
from tenure.core.runtime import logs
from tests.repeat_failures import pytest_pycollect_makeitem as pytest_pycollect_makeitem
from tests.support_orphans import adopt_orphans as adopt_orphans
from tests.support_postgres import postgres as postgres

# Options of tenure commands that this run was started with are not for the commands that the tests start.
for name in [name for name in os.environ if name.startswith("TENURE_")]:
    del os.environ[name]

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGQUIT) is signal.SIG_IGN:
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shows", metavar="CODE", help="run only the tests with this code of tests/scenarios.md, such as A4 or I8"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # A checkout that is not installed has the product's own plugin, too.
    if not config.pluginmanager.has_plugin("tenure"):
        config.pluginmanager.register(pytest_tenure, "tenure")
    # tox sets PYTHONHASHSEED to another number for each run. It repeats what Hypothesis drew, too.
    seed = os.environ.get("PYTHONHASHSEED", "random")
    if seed != "random" and config.getoption("--hypothesis-seed") is None:
        config.option.hypothesis_seed = seed


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None, None, None]:
    """I/O threads log through a background thread. Wait for it, so that no record shows up in the next test's ``caplog``."""
    try:
        return (yield)
    finally:
        logs.flush()


def pytest_report_header() -> str:
    return f"PYTHONHASHSEED={os.environ.get('PYTHONHASHSEED', 'random')}"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    code = config.getoption("--shows")
    if code is not None:
        others = [item for item in items if not any(code in mark.args for mark in item.iter_markers("shows"))]
        items[:] = [item for item in items if item not in set(others)]
        config.hook.pytest_deselected(items=others)


def pytest_collection_finish() -> None:
    """Thousands of tests stay in memory until the end: no garbage collection has to look through them again."""
    gc.freeze()

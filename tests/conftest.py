"""Setup that gives every test the same environment, regardless of how pytest was started.

A shell starts background jobs with SIGINT and SIGQUIT ignored, and ``nohup`` ignores SIGHUP. Python and its child
processes then never raise KeyboardInterrupt, and ``tenure lock`` keeps ignored signals ignored. The default handlers
are restored here so that signal tests also work in a background job.
"""

from __future__ import annotations

import gc
import importlib
import logging
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator
from typing import Any
from unittest import mock

import pytest

try:
    import hypothesis
    from hypothesis.internal import constants_ast
    from hypothesis.internal.conjecture import providers

    import pytest_tenure
    from tenure.electors import context
    from tenure.runtime import logs

    importlib.import_module("pytest_timeout")
except ModuleNotFoundError as missing:
    raise SystemExit(
        f"The tests need the module {missing.name}. To install their dependencies, run:\n"
        "python -m pip install --upgrade pip\n"
        "python -m pip install -e . --group test --group integrations --constraint tests/constraints.txt"
    ) from None

from tests.support import stalls, tiers
from tests.support.fake_time import repeatable_fake_time as repeatable_fake_time
from tests.support.postgres import postgres as postgres
from tests.support.seeds import FIXED_SEED, first_seed
from tests.support.tiers import pytest_collection_modifyitems as pytest_collection_modifyitems
from tests.support.tiers import pytest_ignore_collect as pytest_ignore_collect

# Keep the developer's own TENURE_* settings from affecting the commands that the tests start.
for name in [name for name in os.environ if name.startswith("TENURE_")]:
    del os.environ[name]

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
for number in (signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.SIG_DFL)

# By default, Hypothesis fails a test if the machine stalls for a moment while it generates or runs an example.
# If the variable CI is set, it would also derandomize the tests, and so ignore the seed.
hypothesis.settings.register_profile(
    "tenure", derandomize=False, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("tenure")
# Hypothesis also tries the constants that it finds in the product's source, and has no setting against that. A fixed
# seed would then give other examples after any commit.
if first_seed() == FIXED_SEED:
    vars(providers)["_get_local_constants"] = constants_ast.Constants


def pytest_addoption(parser: pytest.Parser) -> None:
    tiers.add_options(parser)
    stalls.add_options(parser)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # Register tenure's pytest plugin by hand if the package is not installed.
    if not config.pluginmanager.has_plugin("tenure"):
        config.pluginmanager.register(pytest_tenure, "tenure")
    if config.getoption("--hypothesis-seed") is None:
        config.option.hypothesis_seed = str(first_seed())
    tiers.configure(config)
    stalls.configure(config)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    stalls.skip_if_exempt(item)


@pytest.fixture(scope="module", autouse=True)
def short_garbage_collections() -> None:
    """Hide pytest's own objects from the collector. Scanning them stops the nodes in this process for too long."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def fresh_warnings() -> None:
    """Let each test see the warnings that a process logs only once."""
    logs._warned.forget()


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Restore the root logger after each test, because a command that runs in this process configures logging."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


@pytest.fixture(autouse=True)
def no_leases_in_context() -> None:
    """Keep a lock that an earlier test has not released from being this test's ``current_lease()``."""
    context.leases.set(())
    context.locks.set(())


def pytest_sessionfinish() -> None:
    # pytest's last collection reports the resources that were never closed.
    gc.unfreeze()


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """Make pytest's fixture wait for tenure's logging thread whenever a test reads it."""
    handler = vars(pytest.LogCaptureFixture)["handler"].fget

    def flushed(fixture: object) -> object:
        logs.flush(30)
        return handler(fixture)

    with mock.patch.object(pytest.LogCaptureFixture, "handler", property(flushed)):
        yield caplog


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None, None, None]:
    """Keep a test from affecting the next one."""
    try:
        return (yield)
    finally:
        # Otherwise, a record could end up in the next test's ``caplog``.
        logs.flush(30)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Report skipped tests in one line per reason. ``pytest -rs`` lists them one by one."""
    skipped = terminalreporter.stats.get("skipped", ())
    for reason, count in Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped).most_common():
        terminalreporter.write_line(f"skipped {count}: {reason}")


def pytest_report_header() -> str:
    return f"TEST_SEED={first_seed()} PYTHONHASHSEED={os.environ.get('PYTHONHASHSEED', 'random')}"

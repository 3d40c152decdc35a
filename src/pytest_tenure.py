"""The ``tenure`` pytest plugin, with fixtures for a local coordinator, a fake coordinator and a real Raft group.

This is a top-level module so that test suites that do not use the fixtures never import ``tenure``. Disable the plugin
with ``-p no:tenure``.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from tenure import Coordinator
    from tenure.testing import FakeCoordinator, NodeGroup

_GROUP: pytest.StashKey[NodeGroup] = pytest.StashKey()


def _end(coordinator: Coordinator) -> None:
    from tenure.runtime import logs

    coordinator.close(limit=0)
    # Flush the coordinator's log records now, so that pytest does not attribute them to the next test.
    logs.flush(limit_s=10)


@pytest.fixture
def tenure_local() -> Iterator[Coordinator]:
    """An in-process coordinator from ``tenure.local()`` that uses the real clock."""
    import tenure

    coordinator = tenure.local()
    yield coordinator
    _end(coordinator)


@pytest.fixture
def tenure_fake() -> Iterator[FakeCoordinator]:
    """A ``tenure.testing.FakeCoordinator``, whose clock only advances when your test advances it."""
    from tenure.testing import FakeCoordinator

    coordinator = FakeCoordinator()
    yield coordinator
    _end(coordinator)


@pytest.fixture(scope="session")
def tenure_group(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    """A Raft group of three local processes. All tests share it, so use different lease names in each test."""
    from tenure.testing import NodeGroup

    with NodeGroup(tmp_path_factory.mktemp("tenure")) as group:
        request.config.stash[_GROUP] = group
        yield group


@pytest.fixture
def tenure_coordinator(tenure_group: NodeGroup) -> Iterator[Coordinator]:
    """A coordinator connected to ``tenure_group``. Nodes that an earlier test killed or froze are running again."""
    from tenure._connect import open_client

    tenure_group.start()
    coordinator = open_client(tenure_group.endpoints)
    yield coordinator
    _end(coordinator)


# An old-style hook wrapper, because pytest 7 does not support the new style.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the last lines of each node's log to the report when a test that uses the Raft group fails."""
    outcome = yield
    report: pytest.TestReport = outcome.get_result()
    group = item.config.stash.get(_GROUP, None)
    if report.failed and group is not None and "tenure_group" in getattr(item, "fixturenames", ()):
        report.sections.append(("Raft group", group.logs()))

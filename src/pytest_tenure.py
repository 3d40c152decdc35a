"""The pytest plugin ``tenure``: fixtures for one process, for a coordinator that your test controls, and for a real raft group.

A module beside the packages, so that tests without these fixtures import nothing of ``tenure``. ``-p no:tenure`` switches it off.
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
    from tenure.core.runtime import logs

    coordinator.close(limit=0)
    # Its log lines belong to this test, not to the next one.
    logs.flush()


@pytest.fixture
def tenure_local() -> Iterator[Coordinator]:
    """``tenure.local()``: a coordinator of this process alone, with real time."""
    import tenure

    coordinator = tenure.local()
    yield coordinator
    _end(coordinator)


@pytest.fixture
def tenure_fake() -> Iterator[FakeCoordinator]:
    """A ``tenure.testing.FakeCoordinator``: its ``clock`` stands still until your test moves it, and you can make it lose
    leases."""
    from tenure.testing import FakeCoordinator

    coordinator = FakeCoordinator()
    yield coordinator
    _end(coordinator)


@pytest.fixture(scope="session")
def tenure_group(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    """A real raft group of three node processes on this machine, one for the whole session. Use another name in each test."""
    from tenure.testing import NodeGroup

    with NodeGroup(tmp_path_factory.mktemp("tenure")) as group:
        request.config.stash[_GROUP] = group
        yield group


@pytest.fixture
def tenure_coordinator(tenure_group: NodeGroup) -> Iterator[Coordinator]:
    """A client of ``tenure_group``. All nodes run and serve, even if the test before has killed or frozen some."""
    import tenure

    tenure_group.start()
    coordinator = tenure.connect(tenure_group.endpoints)
    yield coordinator
    _end(coordinator)


# The older kind of wrapper, which every pytest from 7 on knows.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Show the end of each node's log if a test with the raft group failed."""
    outcome = yield
    report: pytest.TestReport = outcome.get_result()
    group = item.config.stash.get(_GROUP, None)
    if report.failed and group is not None and "tenure_group" in getattr(item, "fixturenames", ()):
        report.sections.append(("Raft group", group.logs()))

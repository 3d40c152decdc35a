"""The compiled form of ``run_if_leader`` and of the blocking verbs does what the functions in Python do."""

from __future__ import annotations

import contextlib
import copy
import gc
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any
from unittest.mock import create_autospec, patch

import pytest

import tenure
from tenure import Coordinator, ElectionOptions, LeaderElector, Lease
from tenure.testing import FakeCoordinator, eventually
from tests.lab.forms import in_python

pytestmark = pytest.mark.fast


def throw(error: BaseException) -> None:
    raise error


def held() -> Any:
    return tenure.current_lease()


ACTIONS: dict[str, Callable[[FakeCoordinator], object]] = {
    "returns": lambda _: (held().name, held().node_id, held().lease_time, held().slot),
    "copies its lease": lambda _: copy.copy(held()).name,
    "returns an object": lambda _: range(3),
    "returns a generator": lambda _: (each for each in "ab"),
    "fails": lambda _: throw(ValueError("bad")),
    "is interrupted": lambda _: throw(KeyboardInterrupt()),
    "loses its lease": lambda coordinator: coordinator.lose(held().name),
    "loses its lease and fails": lambda coordinator: throw(ValueError(coordinator.lose(held().name))),
    "takes too long": lambda coordinator: coordinator.clock.advance(31),
    "releases by itself": lambda _: held().release(),
    "looks at its metadata": lambda coordinator: [each.metadata for each in coordinator.leases()],
}
ELECTORS: dict[str, Callable[[Coordinator], Any]] = {
    "plain": lambda coordinator: LeaderElector(coordinator, ElectionOptions(lease_time=30)),
    "options": lambda coordinator: LeaderElector(
        coordinator, ElectionOptions(lease_time=30, min_lease_time=5, auto_extend=True, node_id="me", worker_version="1.2")
    ),
    "tenant of a group": lambda coordinator: tenure.LeaderGroupElector(coordinator, tenure.GroupElectionOptions(2)).for_tenant("acme"),
}


def play(elector: str, action: str) -> list[object]:
    with FakeCoordinator() as coordinator, coordinator.watch() as watch:
        try:
            result = [ELECTORS[elector](coordinator).run_if_leader("job", ACTIONS[action], coordinator)]
        except BaseException as error:
            result = [type(error), type(error.__cause__)]
        left = [each.name for each in coordinator.leases()]
        with coordinator.acquire("last") or pytest.fail("not granted"):
            events = [(event.kind, event.reason) for event in iter(lambda: unless_last(next(watch)), None)]
        return [result, left, events, tenure.current_lease()]


def unless_last(event: Any) -> Any:
    return None if event.name == "last" else event


@pytest.mark.parametrize("elector", ELECTORS)
@pytest.mark.parametrize("action", ACTIONS)
def test_both_forms_end_a_run_alike(elector: str, action: str) -> None:
    compiled = play(elector, action)
    with in_python():
        assert play(elector, action) == compiled
    assert compiled[0] != [TypeError, type(None)]


def test_an_ordinary_run_calls_hardly_any_python() -> None:
    called: list[str] = []

    def note(frame: FrameType, event: str, argument: object) -> None:
        if event == "call":
            called.append(frame.f_code.co_name)

    with FakeCoordinator() as coordinator:
        elector = LeaderElector(coordinator)
        elector.run_if_leader("job", held)
        sys.setprofile(note)
        elector.run_if_leader("job", held)
        sys.setprofile(None)
    # Python ignores an exception in ``__del__``, also Ctrl-C.
    assert {"run_if_leader", "_run", "acquire", "release", "__del__"}.intersection(called) == {"run_if_leader"}


def test_the_garbage_collector_releases_a_lease_whose_coordinator_it_collects_too() -> None:
    released: list[bool] = []

    class Job:
        def __init__(self) -> None:
            self.lease: Any = tenure.local().acquire("job", auto_extend=True)
            self.cycle = self

        def __del__(self) -> None:
            released.extend([self.lease.release(), self.lease.release()])

    Job()
    gc.collect()
    eventually(lambda: released == [True, False])


@pytest.mark.parametrize("action", ["returns", "fails"])
def test_a_generator_does_not_keep_the_exception_that_its_caller_handled(action: str) -> None:
    def steps(coordinator: Coordinator) -> Iterator[BaseException | None]:
        before = sys.exc_info()[1]
        with contextlib.suppress(ValueError):
            LeaderElector(coordinator).run_if_leader("job", ACTIONS[action], coordinator)  # type: ignore[arg-type]
        yield before
        yield sys.exc_info()[1]

    with FakeCoordinator() as coordinator:
        made = steps(coordinator)
        try:
            raise KeyError
        except KeyError:
            assert next(made) is not None
        assert next(made) is None


def test_a_users_test_may_replace_the_verbs_at_any_time() -> None:
    with FakeCoordinator() as coordinator, FakeCoordinator() as other, contextlib.ExitStack() as patches:
        elector = LeaderElector(coordinator)
        release = elector.run_if_leader("a", lambda: patches.enter_context(patch.object(Lease, "release")))
        assert release is not None
        release.assert_called_once()
        patches.close()
        with patch.object(coordinator, "acquire", other.acquire):
            assert elector.run_if_leader("b", lambda: other.state("b").leader) is not None


def test_a_users_test_may_mock_the_whole_coordinator() -> None:
    coordinator = create_autospec(Coordinator, instance=True)
    coordinator.blocking, coordinator.acquire.return_value = coordinator, None
    assert LeaderElector(coordinator).run_if_leader("job", held) is None

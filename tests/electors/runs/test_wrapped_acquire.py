"""Tests that electors work with an application's own wrapper or mock of ``Coordinator.acquire``."""

from __future__ import annotations

import asyncio
import copy
import functools
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.testing import FakeCoordinator
from tests.support import eventually


def is_free(coordinator: tenure.Coordinator, name: str) -> bool:
    return coordinator.state(name, consistent=True).leader is None


def release_all(leases: list[tenure.Lease | None]) -> None:
    """Otherwise, closing the coordinator would wait for them."""
    for lease in filter(None, leases):
        lease.release()


def test_elector_calls_a_mock_that_checks_the_signature(tenure_fake: FakeCoordinator) -> None:
    with mock.patch.object(FakeCoordinator, "acquire", autospec=True, return_value=None) as acquire:
        assert tenure.LeaderElector(tenure_fake).run_if_leader("job", lambda: "ran") is None
    acquire.assert_called_once()


@pytest.mark.parametrize("kind", [tenure.LeaderElector, tenure.StrategicLeaderElector])
def test_interrupt_in_a_wrapper_releases_the_electors_lease_and_no_other(kind: Any) -> None:
    def interrupted(name: str, **options: Any) -> tenure.Lease | None:
        if name != "job":
            return acquire(name, **options)
        own.append(acquire("wrapper", auto_extend=True))
        assert acquire(name, **options) is not None
        raise KeyboardInterrupt

    own: list[tenure.Lease | None] = []
    with tenure.local() as coordinator:
        acquire = coordinator.acquire
        with mock.patch.object(coordinator, "acquire", interrupted), pytest.raises(KeyboardInterrupt):
            kind(coordinator, options=tenure.ElectionOptions(auto_extend=True)).run_if_leader("job", int)
        eventually(functools.partial(is_free, coordinator, "job"))
        assert not is_free(coordinator, "wrapper")
        release_all(own)


@pytest.mark.parametrize("kind", [tenure.aio.LeaderElector, tenure.aio.StrategicLeaderElector])
def test_cancellation_in_a_wrapper_after_the_grant_leaves_no_lease(kind: Any) -> None:
    acquire = tenure.aio.Coordinator.acquire

    async def in_another_task(self: Any, name: str, **options: Any) -> Any:
        lease = await asyncio.create_task(acquire(self, name, **options))
        if name == "job":
            assert lease is not None
            raise asyncio.CancelledError
        return lease

    async def main() -> None:
        elector = kind(coordinator, options=tenure.ElectionOptions(auto_extend=True))
        with pytest.raises(asyncio.CancelledError):
            await elector.run_if_leader("job", asyncio.sleep, 0)

    with tenure.local() as coordinator, mock.patch.object(tenure.aio.Coordinator, "acquire", in_another_task):
        asyncio.run(main())
        eventually(functools.partial(is_free, coordinator, "job"))


def test_lease_from_another_thread_is_released_after_an_interrupt() -> None:
    def in_another_thread(name: str, **options: Any) -> tenure.Lease | None:
        return pool.submit(acquire, name, **options).result()

    with tenure.local() as coordinator, ThreadPoolExecutor(1) as pool:
        acquire = coordinator.acquire
        with (
            mock.patch.object(coordinator, "acquire", in_another_thread),
            mock.patch("tenure.electors.runs.run.ElectorRun.answered", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            tenure.LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True)).run_if_leader("job", int)
        eventually(functools.partial(is_free, coordinator, "job"))


def test_interrupted_run_leaves_the_leases_of_the_wrapper_and_the_action_alone() -> None:
    def with_own_lease(name: str, **options: Any) -> tenure.Lease | None:
        own.append(acquire("wrapper"))
        return acquire(name, **options)

    def action() -> None:
        own.append(acquire("action"))
        raise KeyboardInterrupt

    own: list[tenure.Lease | None] = []
    with tenure.local() as coordinator:
        acquire = coordinator.acquire
        with mock.patch.object(coordinator, "acquire", with_own_lease), pytest.raises(KeyboardInterrupt):
            tenure.LeaderElector(coordinator).run_if_leader("job", action)
        eventually(functools.partial(is_free, coordinator, "job"))
        assert not is_free(coordinator, "wrapper")
        assert not is_free(coordinator, "action")
        release_all(own)


def test_cancellation_in_a_wrapper_that_renames_the_lease_leaves_no_lease() -> None:
    acquire = tenure.aio.Coordinator.acquire

    async def with_prefix(self: Any, name: str, **options: Any) -> Any:
        assert await acquire(self, f"shop/{name}", **options) is not None
        raise asyncio.CancelledError

    async def main() -> None:
        elector = tenure.aio.LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True))
        with pytest.raises(asyncio.CancelledError):
            await elector.run_if_leader("job", asyncio.sleep, 0)

    with tenure.local() as coordinator, mock.patch.object(tenure.aio.Coordinator, "acquire", with_prefix):
        asyncio.run(main())
        eventually(functools.partial(is_free, coordinator, "shop/job"))


def test_failed_acquire_leaves_a_lease_of_the_same_name_on_another_backend_alone() -> None:
    def during_a_migration(name: str, **options: Any) -> tenure.Lease | None:
        own.append(old.acquire(name, auto_extend=True))
        raise tenure.Unavailable("the new backend is down")

    own: list[tenure.Lease | None] = []
    with tenure.local() as coordinator, tenure.local() as old:
        with mock.patch.object(coordinator, "acquire", during_a_migration), pytest.raises(tenure.Unavailable):
            tenure.LeaderElector(coordinator).run_if_leader("job", int)
        assert old.acquire("job", wait_time=0.2) is None
        release_all(own)


def test_wrapper_can_copy_its_arguments_after_the_grant(tenure_fake: FakeCoordinator) -> None:
    def audited(name: str, **options: Any) -> tenure.Lease | None:
        lease = acquire(name, **options)
        assert copy.deepcopy(options) == options
        return lease

    acquire = tenure_fake.acquire
    with mock.patch.object(tenure_fake, "acquire", audited):
        assert tenure.LeaderElector(tenure_fake).run_if_leader("job", lambda: "ran") == "ran"


def test_interrupt_releases_a_lease_whose_time_a_wrapper_has_changed() -> None:
    def for_longer(name: str, **options: Any) -> tenure.Lease | None:
        return acquire(name, **{**options, "lease_time": 600})

    with tenure.local() as coordinator:
        acquire = coordinator.acquire
        with (
            mock.patch.object(coordinator, "acquire", for_longer),
            mock.patch("tenure.electors.runs.run.ElectorRun.may_begin", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            tenure.LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True)).run_if_leader("job", int)
        eventually(functools.partial(is_free, coordinator, "job"))

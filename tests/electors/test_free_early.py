"""With ``free_early=False``, the lease of work that was cut off runs out."""

from __future__ import annotations

import pytest

import tenure
from tests.support import eventually

pytestmark = pytest.mark.shows("J5")


def test_interrupted_work_keeps_its_name_until_the_lease_is_over() -> None:
    options = tenure.ElectionOptions(lease_time=1.0, auto_extend=True, free_early=False)
    with tenure.local() as coordinator:
        # Its renewals must not keep the other lease alive.
        other = coordinator.acquire("other", lease_time=1.0, auto_extend=True)
        assert other is not None
        with other:
            with pytest.raises(KeyboardInterrupt), tenure.LeaderElector(coordinator, options).leading("job"):
                raise KeyboardInterrupt
            assert coordinator.acquire("job") is None
            eventually(lambda: coordinator.state("job").leader is None)


def test_lease_is_renewed_and_released_when_its_work_ends() -> None:
    options = tenure.ElectionOptions(lease_time=1.0, auto_extend=True, free_early=False)
    with tenure.local() as coordinator:
        with tenure.LeaderElector(coordinator, options).leading("job") as lease:
            assert not lease.lost.wait(1.5)
        assert coordinator.state("job").leader is None

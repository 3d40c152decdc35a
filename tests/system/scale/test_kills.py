"""The leases of killed processes are granted again, kill after kill."""

from __future__ import annotations

from pathlib import Path

import pytest

from tenure.testing import NodeGroup
from tests.cluster.support_prefork import Gunicorn, gunicorn, share_a_node
from tests.recipes.support import LEASE_S, kill_supervisors

__all__ = ["gunicorn"]


def test_workers_share_a_node_for_a_minute(gunicorn: Gunicorn) -> None:
    assert share_a_node(gunicorn, runs=60) < 2.0


@pytest.mark.timeout(1200)
def test_tenants_are_served_again_within_two_seconds_of_the_expiry(tenure_group: NodeGroup, tmp_path: Path) -> None:
    assert max(kill_supervisors(tenure_group, tmp_path, tenants=20, kills=24)) <= LEASE_S + 2.0

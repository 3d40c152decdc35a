"""With three real ``Supervisor`` processes being killed, each tenant is always served again and never by
two at once.
"""

from __future__ import annotations

from pathlib import Path

from tests.recipes.support import kill_supervisors
from tests.support.nodes import NodeGroup


def test_each_tenant_is_served_again_after_a_kill(tenure_group: NodeGroup, tmp_path: Path) -> None:
    kill_supervisors(tenure_group, tmp_path, tenants=6, kills=2)

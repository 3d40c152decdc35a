"""Releases with a migration, on real servers."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import tenure
from tests.integrations.support import Servers
from tests.integrations.support_django import project
from tests.integrations.support_migrations import WITHIN_S, WORK, pids, release_with_a_migration
from tests.support import eventually
from tests.support.nodes import free_ports

__all__ = ["project"]
pytestmark = pytest.mark.shows("M25")


def test_old_replicas_work_during_a_migration_that_outlasts_its_lease(tmp_path: Path) -> None:
    release_with_a_migration(tmp_path, 11)


def test_django_workers_wait_for_their_group_and_repeat_a_killed_migration(project: Path) -> None:
    first, *others = addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    files = {
        "settings.py": (project / "settings.py").read_text() + f"TENURE = {{'DISCOVER': {addresses}}}\n",
        "shop/jobs.py": f"import tenure.integrations.django as background\n{WORK}",
    }
    with Servers(project, files, DJANGO_SETTINGS_MODULE="settings", RELEASE="new") as servers:
        command = "python manage.py tenure work --only tenants"
        servers.start(f"TENURE_LISTEN={first} {command}")
        servers.wait_for("the backend is unavailable")
        for address in others:
            servers.start(f"TENURE_LISTEN={address} {command}")
        servers.wait_for("new: began")
        with tenure.connect(addresses, timeout=WITHIN_S) as client:
            eventually(lambda: sum(each.voter and each.connected for each in client.members.list()) == 3, WITHIN_S)
        os.kill(pids(servers, "began")[0], signal.SIGKILL)
        eventually(lambda: len(pids(servers, "began")) == 2, WITHIN_S)
        assert "new: work" not in servers.log()
        (project / "may-end").touch()
        servers.wait_for("new: work on tenant")
        assert len(pids(servers, "ended")) == 1

"""Fixtures for the tests of commands that operate on files."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.recovery.backup import encode
from tests.cli.support_backup import backup


@pytest.fixture
def saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write a backup file to a temporary working directory and return its path."""
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "backup"
    path.write_bytes(encode(backup()))
    return path


@pytest.fixture
def env() -> Iterator[RealEnv]:
    loop = asyncio.new_event_loop()
    env = RealEnv(loop)
    yield env
    env.close()
    loop.close()

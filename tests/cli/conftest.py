"""Fixtures for the tests of commands that operate on files."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.recovery.backup import encode
from tests.cli.support_backup import backup


@pytest.fixture
def restore_logging() -> Iterator[None]:
    """Restore the root logger afterward, because the command runs in the test process and configures logging."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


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

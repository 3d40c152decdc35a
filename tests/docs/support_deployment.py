"""Reads the manifests in ``deploy/``."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.project_files import read


def documents(name: str) -> list[dict[str, Any]]:
    return list(pytest.importorskip("yaml").safe_load_all(read(name)))


def variables(lines: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in lines.splitlines() if line and not line.startswith("#"))

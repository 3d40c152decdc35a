from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cli import main
from tests.advice.support import WITHIN_S, Operator
from tests.cluster.group.conftest import fleet as fleet
from tests.docs.markdown import typed
from tests.support.certificates import HOST, resolve_names
from tests.support.nodes import free_ports


@pytest.fixture
def operator(monkeypatch: pytest.MonkeyPatch) -> Operator:
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)
    return Operator()


@pytest.fixture
def credentials(operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Create the guide's secret, give it to the operator, and return it as an argument."""
    if not shutil.which("openssl"):
        pytest.skip("requires openssl")
    command = typed("docs/raft-group.md", "docker build").splitlines()[-1]
    subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True, capture_output=True)
    resolve_names(monkeypatch, {"shop": [HOST]})
    secret = tmp_path / "shop.secret"
    operator.variables["TENURE_SECRET_FILE"] = str(secret)
    return {"secret": secret.read_text().strip()}


@pytest.fixture
def shop(operator: Operator, credentials: dict[str, Any]) -> Iterator[tenure.Coordinator]:
    """A replica that is a group by itself, which the operator discovers."""
    (port,) = free_ports(1)
    operator.variables["TENURE_DISCOVER"] = f"shop:{port}"
    with tenure.join(f"{HOST}:{port}", single=True, ephemeral=True, ready_timeout=WITHIN_S, **credentials) as replica:
        yield replica

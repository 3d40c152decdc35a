"""The command and the application of docs/monitoring.md serve the page."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.docs.markdown import examples, typed
from tests.docs.support_terminals import Reader, ports_of, the_one_of
from tests.support.nodes import NodeGroup, free_ports

pytest.importorskip("fastapi")
httpx = pytest.importorskip("httpx")


def test_mounted_dashboard_requires_its_password(tenure_group: NodeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    program = examples("docs/monitoring.md")["mounted"]
    monkeypatch.setenv("VIEWER", "the viewer password")
    monkeypatch.setenv("ADMIN", "the admin password")
    tenure_group.start()
    names: dict[str, Any] = {}
    exec(program.replace("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", tenure_group.endpoints), names)

    async def status(password: str) -> int:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(names["app"])) as client:
            return int((await client.get("http://localhost/tenure/", auth=("viewer", password))).status_code)

    with names["coordinator"]:
        assert asyncio.run(status("the viewer password")) == 200
        assert asyncio.run(status("guess")) == 401


def test_the_command_gives_each_password_its_role(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        Reader(tmp_path, ports_of(tenure_group)) as reader,
        httpx.Client(transport=httpx.HTTPTransport(retries=6), timeout=30) as client,
    ):
        the_one_of(
            [reader.start(typed("docs/monitoring.md", "tenure web") + f" --listen {address}")], "the dashboard is at"
        )
        url = f"http://{address}/api/overview"
        for role in ("viewer", "admin"):
            password = (tmp_path / f"{role}.password").read_text().strip()
            assert client.get(url, auth=(role, password)).json()["role"] == role
        assert client.get(url, auth=("admin", "guess")).status_code == 401

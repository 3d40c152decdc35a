"""The application of docs/web.md serves the page under its own path."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.docs.markdown import examples
from tests.support_cluster import NodeGroup

pytest.importorskip("fastapi")
httpx = pytest.importorskip("httpx")


def test_the_mounted_page_asks_for_its_password(tenure_group: NodeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    (program,) = examples("docs/web.md").values()
    monkeypatch.setenv("VIEWER", "look")
    monkeypatch.setenv("ADMIN", "act")
    tenure_group.start()
    names: dict[str, Any] = {}
    exec(program.replace("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", tenure_group.endpoints), names)

    async def status(password: str) -> int:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(names["app"])) as client:
            return int((await client.get("http://localhost/tenure/", auth=("viewer", password))).status_code)

    with names["coordinator"]:
        assert asyncio.run(status("look")) == 200
        assert asyncio.run(status("guess")) == 401

"""Runs the export in docs/jobs/recipes.md, with its printed test and with real workers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.markdown import examples
from tests.testing.support_plugin import run_pytest

SERVICES = """
import asyncio, threading

began, may_end = threading.Event(), threading.Event()
files = []

def current_user():
    return 17

async def orders_of(user):
    began.set()
    while not may_end.is_set():
        await asyncio.sleep(0.01)
        yield ["order", user]

async def upload(name, text):
    files.append(name)
    return "/files/1.csv"
"""
WITH_WORKERS = """
import services
from exports import app, jobs
from fastapi.testclient import TestClient
from tenure.testing import eventually

def start(client):
    services.began.clear()
    path = f"/exports/{client.post('/exports').json()['id']}"
    assert services.began.wait(60)
    assert client.get(path).json() == {"state": "running", "result": None}
    return path

def test_cancellation_and_deployment(tenure_local, monkeypatch):
    monkeypatch.setattr("tenure.jobs.attempt.invocation.HAND_BACK_AFTER_S", 0)
    with jobs.override(tenure_local), TestClient(app) as client:
        cancelled = start(client)
        assert client.delete(cancelled).status_code == 204
        interrupted = start(client)
    services.may_end.set()
    with jobs.override(tenure_local), TestClient(app) as client:
        eventually(lambda: client.get(interrupted).json()["result"] == {"url": "/files/1.csv"}, 60)
        assert client.get(cancelled).json()["state"] == "cancelled"
    assert len(services.files) == 1
"""


@pytest.mark.shows("V38")
@pytest.mark.shows("V39")
def test_export_is_started_watched_cancelled_and_handed_over(tmp_path: Path) -> None:
    pytest.importorskip("fastapi")
    files = {f"{name}.py": text for name, text in examples("docs/jobs/recipes.md", "## Show a run's status").items()}
    assert set(files) == {"exports.py", "test_exports.py"}
    files |= {"services.py": SERVICES, "test_workers.py": WITH_WORKERS}
    result = run_pytest(tmp_path, files, "-W", "ignore:Using `httpx` with")
    assert re.search(r"^3 passed", result.stdout, re.MULTILINE), result.stdout + result.stderr

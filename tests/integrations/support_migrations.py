"""Plays a release with a migration on real servers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.cluster.support_metrics import probe
from tests.integrations.support import Servers
from tests.support import eventually
from tests.support.nodes import free_ports

for module in ("django", "flask", "fastapi"):
    pytest.importorskip(module)

WITHIN_S = 90.0
WORK = """
import logging, os, pathlib, time
from tenure.strategic import RankedStrategy

logging.basicConfig(level="INFO")
release = os.environ["RELEASE"]

def say(text):
    os.write(1, f"{release}: {text} {os.getpid()}\\n".encode())

@background.leader("consumer", strategy=RankedStrategy(), rank=int(release == "old"), preempt_after=0)
def consume(stop):
    while not stop.wait(0.2):
        say("work on the queue")

@background.supervisor("tenants", keys=lambda: list("abcdef"))
def aggregate(tenant):
    say(f"work on tenant {tenant}")

@background.scheduled(f"report-{release}", every=1)
def report(due):
    say("work on the report")

def is_applied():
    say("checked")
    return os.path.exists("marker")

def migrate():
    say("began")
    time.sleep(float(os.environ.get("SECONDS_TO_MIGRATE", 0)))
    say("nearly done")
    while not os.path.exists("may-end"):
        time.sleep(0.05)
    say("ended")
    pathlib.Path("marker").touch()

if release == "new":
    background.migration("schema-v3", is_applied=is_applied, lease_time=10)(migrate)
"""
FILES = {
    "api.py": f"""
import fastapi
from tenure.integrations.starlette import Tenure
background = Tenure()
app = fastapi.FastAPI(lifespan=background.lifespan)
app.add_route("/readyz", background.readyz)
{WORK}""",
    "web.py": f"""
import flask
from tenure.integrations.flask import Tenure
app = flask.Flask("site")
background = Tenure(app)
{WORK}
background.start()
""",
}


def pids(servers: Servers, text: str) -> list[int]:
    return [int(pid) for pid in re.findall(rf"new: {text} (\d+)\n", servers.log())]


def release_with_a_migration(directory: Path, seconds: int) -> None:
    """Add two new replicas, one of which has two workers, to three old ones. All have embedded nodes."""
    *ports, api_port = free_ports(6)
    *old, api, web = addresses = [f"127.0.0.1:{port}" for port in ports]
    with Servers(directory, FILES, SECONDS_TO_MIGRATE=str(seconds)) as servers:
        for address in old:
            settings = f"TENURE_LISTEN={address} TENURE_DISCOVER={','.join(old)}"
            servers.start(f"RELEASE=old {settings} flask --app web tenure work")
        servers.wait_for("old: work on the queue")
        new = f"RELEASE=new TENURE_DISCOVER={','.join(addresses)}"
        servers.start(f"{new} TENURE_LISTEN={api} uvicorn api:app --port {api_port}")
        servers.start(f"{new} TENURE_LISTEN={web} gunicorn web:app --workers 2 --preload -b 127.0.0.1:0")
        eventually(lambda: len(set(pids(servers, "checked"))) == 3 and pids(servers, "nearly done"), WITHIN_S)
        eventually(lambda: probe(api_port, "/readyz") == 503, WITHIN_S)
        since = len(servers.log())
        work = ["the queue", "the report", *(f"tenant {key}" for key in "abcdef")]
        eventually(lambda: all(f"old: work on {each}" in servers.log()[since:] for each in work), WITHIN_S)
        (directory / "may-end").touch()
        for each in ("the queue", "the report", "tenant"):
            servers.wait_for(f"new: work on {each}")
        eventually(lambda: probe(api_port, "/readyz") == 200, WITHIN_S)
        assert len(pids(servers, "began")) == 1
        assert "new: work" not in servers.log().partition("new: ended")[0]

"""Stopping begins when a real web server receives SIGTERM, and not after its last response."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cluster.support_metrics import probe
from tests.integrations.support import Servers
from tests.support import eventually
from tests.support.nodes import free_ports

pytest.importorskip("django")
pytest.importorskip("flask")
pytest.importorskip("fastapi")
pytest.importorskip("uvicorn_worker")

from tenure.integrations.starlette import Tenure

WITHIN_S = 60.0
WORK = """
import asyncio, logging, os, time, tenure
logging.basicConfig(level="INFO", format="%(levelname)s %(name)s %(message)s")
logging.getLogger("tenure.cluster.replica.shared_node").setLevel("DEBUG")

def say(text):
    os.write(1, f"{text} {os.getpid()}\\n".encode())

def wait_for_the_test():
    say("waiting in")
    while not os.path.exists("may-end"):
        time.sleep(0.05)
    say("continuing in")

def is_applied():
    say("work checks the marker in")
    return True

background.migration("v1", is_applied=is_applied)(lambda: None)
receipt = background.job("receipt")(lambda run: None)

@background.leader("consumer")
def consume(stop):
    say("work began in")
    stop.wait()

def events():
    yield "open\\n"
    wait_for_the_test()
    with tenure.Lock(background.coordinator, "cart"):
        yield receipt.run("a").state

async def async_events():
    source = events()
    while event := await asyncio.to_thread(next, source, None):
        yield event

if os.environ.get("SLOW") == "import":
    wait_for_the_test()
"""
DJANGO = f"""
import django
from django.conf import settings
settings.configure(INSTALLED_APPS=["tenure.integrations.django"], ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
django.setup()
from django.core import asgi, wsgi
from django.http import StreamingHttpResponse
from django.urls import path
import tenure.integrations.django as background
{WORK}"""
FILES = {
    "fastapi_site.py": f"""
import fastapi
from tenure.integrations.starlette import Tenure
background = Tenure()
{WORK}
app = fastapi.FastAPI(lifespan=background.lifespan)
app.add_route("/events", lambda request: fastapi.responses.StreamingResponse(async_events()))
if os.environ.get("SLOW") == "handler":
    app.router.on_startup = [wait_for_the_test]
""",
    "flask_site.py": f"""
import flask
from tenure.integrations.flask import Tenure
app = flask.Flask("site")
background = Tenure(app)
{WORK}
app.get("/events")(events)
background.start()
""",
    "django_wsgi.py": f"""{DJANGO}
urlpatterns = [path("events", lambda request: StreamingHttpResponse(events()))]
app = background.with_jobs(wsgi.get_wsgi_application())
""",
    "django_asgi.py": f"""{DJANGO}
urlpatterns = [path("events", lambda request: StreamingHttpResponse(async_events()))]
app = background.with_jobs(asgi.get_asgi_application())
""",
}
GUNICORN = "gunicorn -b 127.0.0.1:{port} --timeout 600 --graceful-timeout 600"
UVICORN = "uvicorn --port {port}"
GRANIAN = "python -m granian --port {port} --interface"
UVICORN_WORKERS = f"{GUNICORN} fastapi_site:app --workers 2 --preload -k uvicorn_worker.UvicornWorker"


def open_stream(stack: ExitStack, port: int) -> HTTPResponse:
    eventually(lambda: probe(port, "/") == 404, WITHIN_S, "the server responds")
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", port, timeout=WITHIN_S)))
    connection.request("GET", "/events")
    response = stack.enter_context(connection.getresponse())
    assert response.readline() == b"open\n"
    return response


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.shows("N20")
@pytest.mark.parametrize(
    "line",
    [
        pytest.param(f"{UVICORN} fastapi_site:app --workers 2", id="fastapi-uvicorn"),
        pytest.param(f"{UVICORN} django_asgi:app", id="django-uvicorn"),
        pytest.param(f"{GUNICORN} django_wsgi:app --threads 2 --preload", id="django-gunicorn"),
        pytest.param(f"{GUNICORN} flask_site:app", id="flask-gunicorn"),
        pytest.param("python -m daphne -p {port} django_asgi:app", id="django-daphne"),
        pytest.param(f"{GRANIAN} asgi fastapi_site:app", id="fastapi-granian", marks=pytest.mark.campaign),
    ],
)
def test_work_moves_while_a_stream_is_open(tmp_path: Path, stack: ExitStack, line: str) -> None:
    closes_streams = "daphne" in line
    if closes_streams:
        pytest.importorskip("daphne")
    if "granian" in line:
        pytest.importorskip("granian")
    (port,) = free_ports(1)
    url = f"sqlite:///{tmp_path}/tenure.db"
    with tenure.connect(url) as other, Servers(tmp_path, FILES, TENURE_CONNECT=url) as servers:
        server = servers.start(line.format(port=port))
        stream = open_stream(stack, port)
        servers.wait_for("work began")
        server.terminate()
        with tenure.Lock(other, "consumer", wait_time=WITHIN_S):
            (tmp_path / "may-end").touch()
            if not closes_streams:
                assert stream.read() == b"done", "the request can still use a lock and run a job"
                assert "WARNING tenure" not in servers.log()
            server.wait(WITHIN_S)


@pytest.mark.campaign
def test_granian_with_wsgi_stops_the_work_after_its_streams(tmp_path: Path, stack: ExitStack) -> None:
    pytest.importorskip("granian")
    (port,) = free_ports(1)
    url = f"sqlite:///{tmp_path}/tenure.db"
    with tenure.connect(url) as other, Servers(tmp_path, FILES, TENURE_CONNECT=url) as servers:
        server = servers.start(f"{GRANIAN.format(port=port)} wsgi flask_site:app")
        stream = open_stream(stack, port)
        servers.wait_for("work began")
        server.terminate()
        servers.wait_for("Shutting down granian")
        assert other.acquire("consumer", wait_time=3) is None
        (tmp_path / "may-end").touch()
        assert stream.read() == b"done"
        assert server.wait(WITHIN_S) == 0
        assert other.state("consumer").leader is None, "the lease is released, and not left to expire"


@pytest.mark.shows("N20")
def test_vote_moves_while_a_stream_is_open(tmp_path: Path, stack: ExitStack) -> None:
    port, *ports = free_ports(5)
    *bootstrap_nodes, spare = addresses = [f"127.0.0.1:{each}" for each in ports]

    def join(address: str) -> tenure.Coordinator:
        joined = tenure.join(address, discover=bootstrap_nodes, data_dir=str(tmp_path / address[-5:]), ready_timeout=0)
        stack.callback(joined.close, limit=0)
        return joined

    def voters() -> set[str]:
        return {each.node_id for each in client.members.list(timeout=WITHIN_S) if each.voter}

    with Servers(
        tmp_path, FILES, TENURE_LISTEN=bootstrap_nodes[0], TENURE_DISCOVER=",".join(bootstrap_nodes)
    ) as servers:
        server = servers.start(UVICORN_WORKERS.format(port=port))
        stream = open_stream(stack, port)
        client = join(bootstrap_nodes[1])
        join(bootstrap_nodes[2])
        servers.wait_for("work began")
        eventually(lambda: voters() == set(bootstrap_nodes), WITHIN_S, "the group has formed")
        eventually(join(spare).rollout_ready, WITHIN_S, "the spare is ready")
        server.terminate()
        eventually(lambda: voters() == set(addresses[1:]), WITHIN_S, "the vote has moved")
        (tmp_path / "may-end").touch()
        assert stream.read() == b"done"
        assert server.wait(WITHIN_S) == 0


@pytest.mark.shows("N35")
@pytest.mark.parametrize(
    ("slow", "line", "workers"),
    [
        # Without workers, uvicorn imports the application before it handles signals, so SIGTERM simply kills it.
        pytest.param("import", f"{UVICORN} fastapi_site:app --workers 2", 2, id="uvicorn"),
        pytest.param("import", f"{GUNICORN} flask_site:app", 1, id="gunicorn"),
        pytest.param("handler", f"{UVICORN} fastapi_site:app", 1, id="startup-handler"),
    ],
)
def test_server_that_is_stopped_while_it_starts_begins_no_work(
    tmp_path: Path, slow: str, line: str, workers: int
) -> None:
    port, node_port = free_ports(2)
    with Servers(tmp_path, FILES, SLOW=slow, TENURE_LISTEN=f"127.0.0.1:{node_port}", TENURE_SINGLE="1") as servers:
        server = servers.start(line.format(port=port))
        eventually(lambda: servers.log().count("waiting in") == workers, WITHIN_S, "all workers are starting")
        server.terminate()
        # Do not depend on how soon a master process passes the signal on.
        for pid in re.findall(r"waiting in (\d+)", servers.log()):
            os.kill(int(pid), signal.SIGTERM)
        (tmp_path / "may-end").touch()
        server.wait(WITHIN_S)
        assert servers.log().count("continuing in") == workers, "the signal must not simply kill the workers"
        assert "work checks" not in servers.log()
        assert "Traceback" not in servers.log()
        assert ("shared_node.started" in servers.log()) == (slow == "handler")


def test_handler_is_chained_and_restored_in_each_lifespan(tenure_local: tenure.Coordinator, stack: ExitStack) -> None:
    received: list[int] = []
    background = Tenure()
    job = background.job("receipt")(lambda run: None)

    def server_handler(number: int, frame: object) -> None:
        received.append(number)

    async def serve() -> list[bool]:
        async with background.lifespan():
            was_closed = job.closed
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(0)
            return [was_closed, job.closed]

    stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, server_handler))
    with background.override(tenure_local):
        for _ in range(2):
            assert asyncio.run(serve()) == [False, True]
            assert signal.getsignal(signal.SIGTERM) is server_handler
    assert received == [signal.SIGTERM] * 2


@pytest.mark.shows("N20")
def test_node_begins_to_close_while_the_event_loop_is_blocked(tmp_path: Path, stack: ExitStack) -> None:
    (port,) = free_ports(1)
    background = Tenure({"LISTEN": f"127.0.0.1:{port}", "SINGLE": True, "DATA_DIR": str(tmp_path)})

    async def serve() -> None:
        async with background.lifespan():
            shared: Any = background.coordinator._backend.shutdown.drain
            assert not shared.runner.is_closing
            signal.raise_signal(signal.SIGTERM)
            eventually(lambda: shared.runner.is_closing, WITHIN_S, "the node is closing")

    stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, lambda number, frame: None))
    asyncio.run(serve())

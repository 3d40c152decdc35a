"""Tests that run the application in docs/fastapi.md under real servers with several workers."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.markdown import examples, mail_helper, typed
from tests.integrations.support import Servers, with_pid_output
from tests.stores.support_postgresql import DurablePostgres
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.support.services import CONFIGURE_STRIPE, MailServer, running_stripe, stripe_variables
from tests.testing.support_plugin import run_pytest

pytest.importorskip("fastapi")
pytest.importorskip("uvicorn")
pytest.importorskip("uvicorn_worker")
httpx = pytest.importorskip("httpx")

FILES = {f"{name}.py": text for name, text in examples("docs/fastapi.md").items()} | mail_helper()


def status(url: str) -> int:
    try:
        return int(httpx.get(url, timeout=5).status_code)
    except httpx.HTTPError:
        return 0


def serve(servers: Servers, command: str, connect: str) -> str:
    port = free_ports(1)[0]
    servers.start(f"TENURE_CONNECT={connect} {command.replace('PORT', str(port))}")
    url = f"http://127.0.0.1:{port}"
    eventually(lambda: status(f"{url}/openapi.json") == 200, 30.0, "the server is up")
    return url


@pytest.mark.shows("V32")
def test_development_setup_runs_job_once_and_shows_it_in_dashboard(tmp_path: Path) -> None:
    port = free_ports(1)[0]
    url = f"http://127.0.0.1:{port}/tenure"
    with MailServer() as mail, Servers(tmp_path, FILES, MAIL_SERVER=mail.address) as servers:
        mail.start()
        line = typed("docs/fastapi.md", "uvicorn shop:app")
        servers.start(f"{line.strip().replace('--workers 4', '--workers 2')} --port {port}")
        servers.wait_for("prices refreshed")
        eventually(lambda: status(f"{url}/api/jobs") == 401, 30.0, "the dashboard asks for a password")
        eventually(
            lambda: "statements" in httpx.get(f"{url}/api/jobs", auth=("admin", "only-on-my-laptop"), timeout=30).text,
            30.0,
            "the dashboard shows the job",
        )
        servers.run("TENURE_CONNECT=sqlite:///tenure.db python -m tenure jobs run statements --yes")
        eventually(lambda: len(mail.mails) >= 3, 40.0, "the statements arrive")
        assert mail.recipients() == [f"customer-{number}@example.com" for number in (1, 2, 3)]


ENDPOINT_TEST = """
import pytest
from fastapi.testclient import TestClient
from shop import app, jobs
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from tenure.testing import JobDriver

exported = []


@jobs.job("export")
def export(run):
    exported.append(run.id)


@app.post("/exports/{id}")
def start_export(id: str):
    with Session(create_engine("sqlite://", poolclass=NullPool)) as session:
        export.submit(id, connection=session)
        session.commit()


@pytest.mark.parametrize("id", "abc")
def test_export(id):
    with JobDriver(export) as driver, TestClient(app) as client:
        client.post(f"/exports/{id}").raise_for_status()
        assert not export.started
        assert id not in exported
        driver.advance(0)
        assert exported[-1] == id
"""


@pytest.mark.shows("V40")
def test_documented_unit_tests_pass_without_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TENURE_CONNECT", raising=False)
    # Starlette emits a warning about the dependencies of its own test client. The last FastAPI for Python 3.10 imports
    # a deprecated module of OpenTelemetry.
    files = FILES | {"test_exports.py": ENDPOINT_TEST}
    result = run_pytest(tmp_path, files, "-W", "ignore:::fastapi.testclient", "-W", "ignore:::fastapi.telemetry._api")
    assert "6 passed" in result.stdout, result.stdout + result.stderr


ASYNC_TEST = """
from types import SimpleNamespace

from tenure.testing import JobDriver, every_crash

async def payment_for(order):
    return {"customer": f"cus_{order}", "amount": 900, "currency": "usd", "payment_method": "pm_card"}

async def ship(order):
    shipped.append(order)

shipped = []
database, warehouse = SimpleNamespace(payment_for=payment_for), SimpleNamespace(ship=ship)

def check():
    from orders import fulfill

    for order, crash in enumerate(every_crash()):
        print("expected", f"cus_{order}")
        with JobDriver(fulfill, crash) as driver:
            state = driver.run(order, order).state
        assert state == ("in_doubt" if crash.happened in ("before ship", "after ship") else "done"), crash
        assert shipped.count(order) == (0 if crash.happened == "before ship" else 1), crash
"""


def test_documented_async_job_repeats_no_effect_after_a_crash(tmp_path: Path) -> None:
    files = {**FILES, "services.py": CONFIGURE_STRIPE + ASYNC_TEST}
    with running_stripe() as stripe, Servers(tmp_path, files, **stripe_variables(stripe)) as servers:
        printed = servers.run("python -c 'import services; services.check()'")
        expected = [name for line in printed.splitlines() if line.startswith("expected") for name in line.split()[1:]]
        assert stripe.charged() == sorted(expected)
        assert len(stripe.requests) > len(expected), "a crash after a call repeats it"


@pytest.mark.parametrize(
    "command",
    [
        "uvicorn routes:app --port PORT --workers 2",
        "gunicorn routes:app -b 127.0.0.1:PORT -w 2 --preload -k uvicorn_worker.UvicornWorker",
    ],
    ids=["uvicorn", "gunicorn"],
)
def test_leader_runs_in_one_worker_and_fails_over_after_kill(
    command: str, tenure_group: NodeGroup, tmp_path: Path
) -> None:
    tenure_group.start()
    with Servers(tmp_path, {**FILES, "shop.py": with_pid_output(FILES["shop.py"])}) as servers:
        url = serve(servers, command, tenure_group.endpoints)
        (first,) = servers.leaders()
        os.kill(first, signal.SIGKILL)
        (second,) = servers.leaders()
        assert second != first
        eventually(lambda: status(f"{url}/readyz") == 200, 10.0, "the server is ready")


def test_work_runs_inside_custom_lifespan(tmp_path: Path) -> None:
    with Servers(tmp_path, {**FILES, "shop.py": FILES["shop.py"].replace("every=60", "every=0.2")}) as servers:
        serve(servers, "uvicorn own:app --port PORT", "local")
        servers.wait_for("cleaned up")
        servers.stop()
        lines = [line for line in servers.log().splitlines() if not line.startswith("INFO")]
        assert (lines[0], lines[-1]) == ("pool opened", "pool closed")


def test_request_is_redirected_to_leader(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    shop = FILES["shop.py"].replace("Tenure()", "Tenure(url=os.environ['URL'])")
    routes = FILES["routes.py"].replace('only_leader("prices")', 'only_leader("prices", redirect=True)')
    path = "/prices/reset?all=1"
    with Servers(tmp_path, FILES | {"shop.py": shop, "routes.py": routes}) as servers:
        command = "URL=http://127.0.0.1:PORT uvicorn routes:app --port PORT"
        both: Sequence[str] = [serve(servers, command, tenure_group.endpoints) for _ in range(2)]

        def leaders() -> list[str]:
            return [url for url in both if httpx.post(url + path).status_code == 200]

        eventually(lambda: len(leaders()) == 1, 20.0, "one worker leads")
        (leading,) = leaders()
        assert httpx.get(f"{leading}/healthz").json() == {"leads": ["prices"]}
        (other,) = set(both) - {leading}
        assert httpx.post(f"{other}/prices%2Freset").headers["location"] == f"{leading}/prices%2Freset"
        sent_on = httpx.post(other + path, follow_redirects=True)
        assert (sent_on.status_code, str(sent_on.url), sent_on.json()) == (200, leading + path, "done by the leader")


def test_application_serves_without_backend_and_starts_work_when_it_appears(tmp_path: Path) -> None:
    node = f"127.0.0.1:{free_ports(1)[0]}"
    with Servers(tmp_path, FILES) as servers:
        url = serve(servers, "uvicorn routes:app --port PORT", node)
        refused = httpx.post(f"{url}/prices/reset")
        assert refused.status_code == 503
        assert "is not the leader" in refused.text
        not_ready = httpx.get(f"{url}/readyz")
        assert not_ready.status_code == 503
        assert node not in not_ready.text
        assert httpx.get(f"{url}/healthz").json() == {"leads": []}
        servers.start(f"python -m tenure node --listen {node} --single")
        servers.wait_for("prices refreshed")


DATABASE = """
import os
from shop import jobs
from sqlalchemy import Column, Integer, create_engine, event, orm

class Stock(orm.declarative_base()):
    __tablename__ = "stock"
    id = Column(Integer, primary_key=True)
    amount = Column(Integer)

engine = create_engine(os.environ["DATABASE_URL"])
Stock.metadata.create_all(engine)
Session = orm.sessionmaker(engine)
with Session.begin() as session:
    session.add(Stock(id=1, amount=0))

@event.listens_for(Stock, "after_update")
def check_lock(*_):
    assert jobs.coordinator.state("stock/1", consistent=True).leader, "written outside the lock"

def get_session():
    with Session() as session:
        yield session
        session.commit()
"""
MORE_REQUESTS_THAN_THREADS = """
import asyncio, httpx, services
from lock import app

async def main():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        responses = await asyncio.gather(*(client.post("/restock/1") for _ in range(60)))
    assert [response.status_code for response in responses] == [200] * 60
    assert services.Session().get(services.Stock, 1).amount == 6000

asyncio.run(main())
"""


@pytest.mark.shows("O22", "P9")
@pytest.mark.parametrize("order", [r"\1, \2", r"\2, \1"], ids=["lock-first", "session-first"])
@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgresql", marks=pytest.mark.campaign)])
def test_locked_route_loses_no_update_with_more_requests_than_threads(
    tmp_path: Path, order: str, database: str
) -> None:
    pytest.importorskip("sqlalchemy")
    route, count = re.subn(r"(lease=Depends\(\w+\)), (session=Depends\(\w+\))", order, FILES["lock.py"])
    assert count == 1
    files = {**FILES, "lock.py": route, "services.py": DATABASE, "check.py": MORE_REQUESTS_THAN_THREADS}
    with ExitStack() as stack:
        store, url = "local", "sqlite:///shop.db"
        if database == "postgresql":
            store = stack.enter_context(DurablePostgres().running()).url
            url = store.replace("postgresql:", "postgresql+psycopg:")
        stack.enter_context(Servers(tmp_path, files, TENURE_CONNECT=store, DATABASE_URL=url)).run("python check.py")

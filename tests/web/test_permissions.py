"""Walks all of the dashboard's routes, so that a new one cannot forget who may see and do what."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tests.web.support import ADMIN, VIEWER, serving

httpx = pytest.importorskip("httpx")

pytestmark = pytest.mark.shows("L23")

ARGUMENT, RESULT = "private-argument", "private-result"
PUBLIC = ("/healthz", "/readyz")
RUNS = [("mail", id) for id in ("done", "failed", "in_doubt", "delayed")]


def work(run: Run, outcome: str, *args: object) -> None:
    run.step("first", lambda key: RESULT)
    if outcome == "in_doubt":
        run.step("second", lambda key: 1 / 0)
    if outcome == "failed":
        raise OSError("no route")


@pytest.fixture
def site(tenure_local: tenure.Coordinator) -> Iterator[tuple[Any, list[Any]]]:
    """Yield a client and the routes of a dashboard whose runs are in every state that keeps values."""
    from tenure.web import app

    mail = tenure.job(tenure_local, "mail", max_attempts=1)(work)
    for outcome in ("done", "failed", "in_doubt"):
        mail.run(outcome, outcome, ARGUMENT)
    mail.submit("delayed", "done", ARGUMENT, delay=3600)
    with serving(tenure_local) as url, httpx.Client(base_url=url, headers={"X-Tenure": "1"}, timeout=60) as client:
        yield client, list(app(tenure_local, insecure=True).routes)


def test_every_route_needs_a_login_and_every_command_an_admin(site: tuple[Any, list[Any]]) -> None:
    client, routes = site
    for route in routes:
        for method in route.methods if route.path not in PUBLIC else ():
            for user in (None,) if method in ("GET", "HEAD") else (None, VIEWER):
                assert client.request(method, route.path, auth=user).status_code == 401, (method, route.path)


@pytest.mark.shows("V38")
def test_only_an_admin_gets_a_return_value(site: tuple[Any, list[Any]], tenure_local: tenure.Coordinator) -> None:
    client, _ = site
    tenure.job(tenure_local, "mail")(lambda run: RESULT).run("returns")
    query = {"name": "mail", "run": "returns"}
    assert RESULT in client.get("/api/job", params=query, auth=ADMIN).text
    for path in ("/api/job", "/api/runs"):
        text = client.get(path, params=query, auth=VIEWER).text
        assert ("returns" in text, RESULT in text) == (True, False)


def test_no_route_shows_arguments_or_results_to_a_viewer(site: tuple[Any, list[Any]]) -> None:
    client, routes = site
    # The stream of events never ends. It only has leases, which the other routes show as well.
    paths = [
        route.path
        for route in routes
        if "GET" in route.methods and "." not in route.path and route.path != "/api/events"
    ]
    queries = [{"name": name, "run": id, "prefix": id, "state": "failed" * (id == "failed")} for name, id in RUNS]
    queries += [{"name": "mail", "last_read": ""}, {"name": "mail", "after": "wrong"}]

    def read(user: tuple[str, str], where: list[str]) -> str:
        return "".join(
            client.get(path, params=each, auth=user).text for path, each in itertools.product(where, queries)
        )

    # The admin goes first, so that the shared caches are filled on the admin's behalf.
    as_admin = read(ADMIN, ["/api/job"])
    assert (as_admin.count(ARGUMENT), as_admin.count(RESULT)) == (4, 3)
    assert "private" not in read(VIEWER, paths)
    for text in (ARGUMENT, RESULT):
        assert client.get("/api/runs", params={"prefix": text}, auth=VIEWER).json()["runs"] == []
        assert client.get("/api/failures", params={"name": "mail", "search": text}, auth=VIEWER).json()["found"] == 0

"""Tests for the dashboard's JSON API and its access control, over real HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
from tests.cli.support_cli import start
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.web.support import ADMIN, VIEWER, serving

httpx = pytest.importorskip("httpx")
pytest.importorskip("starlette")
ACTION_HEADERS = {"X-Tenure": "1"}


@pytest.fixture(scope="module")
def admin(tenure_group: NodeGroup) -> Iterator[tenure.Coordinator]:
    tenure_group.start()
    with tenure.connect(tenure_group.endpoints, role="admin") as coordinator:
        yield coordinator


@pytest.fixture(scope="module")
def url(admin: tenure.Coordinator) -> Iterator[str]:
    with serving(admin) as address:
        yield address


def test_everything_but_health_needs_a_password(url: str) -> None:
    assert httpx.get(f"{url}/healthz").json() == {"alive": True}
    assert httpx.get(f"{url}/readyz").json() == {"ready": True}
    for path in ("/step-down", "/forget"):
        assert httpx.post(f"{url}/api{path}", json={}, headers=ACTION_HEADERS, auth=VIEWER).status_code == 401
    reads = ("overview", "problems", "elections", "election", "leases", "jobs", "job", "events")
    for path in ("/", "/page.js", "/metrics", *(f"/api/{name}" for name in reads)):
        for auth in (None, ("viewer", "wrong"), ("viewer", ADMIN[1]), ("nobody", "")):
            assert httpx.get(url + path, auth=auth).status_code == 401, (path, auth)
    assert httpx.get(url, headers={"Authorization": b"Basic \xe9"}).status_code == 401
    assert httpx.get(url, auth=VIEWER).headers["content-security-policy"].startswith("default-src 'self'")


@pytest.mark.quick
def test_viewer_has_read_only_access(url: str, admin: tenure.Coordinator) -> None:
    lease = admin.acquire("web/looked-at", node_id="web-1", lease_time=30)
    assert lease is not None
    found = httpx.get(f"{url}/api/leases", params={"search": "LOOKED web-1"}, auth=VIEWER).json()
    assert [(row["name"], row["node_id"]) for row in found["leases"]] == [("web/looked-at", "web-1")]
    order = {"name": "web/looked-at", "token": lease.token, "force": True}
    assert httpx.post(f"{url}/api/revoke", json=order, headers=ACTION_HEADERS, auth=VIEWER).status_code == 401
    assert httpx.post(f"{url}/api/revoke", json=order, auth=ADMIN).status_code == 403, (
        "a cross-site request must be rejected"
    )
    lease.check()
    lease.release()


def test_other_sites_are_refused_although_the_host_application_allows_cors(url: str) -> None:
    """With permissive CORS middleware, a browser lets another site send any header and read the response."""
    order = {"name": "web/none", "token": 1, "force": True}
    for site, status in (("cross-site", 403), ("same-site", 403), ("same-origin", 200)):
        headers = {**ACTION_HEADERS, "Sec-Fetch-Site": site, "Sec-Fetch-Mode": "cors"}
        assert httpx.post(f"{url}/api/revoke", json=order, headers=headers, auth=ADMIN).status_code == status
        assert httpx.get(f"{url}/api/jobs", headers=headers, auth=ADMIN).status_code == status
    assert (
        httpx.get(url, headers={"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, auth=VIEWER).status_code
        == 200
    )


def test_admin_can_revoke_on_local_backend() -> None:
    with tenure.connect("local", role="admin") as coordinator, serving(coordinator) as url:
        lease = coordinator.acquire("web/local")
        assert lease is not None
        answer = httpx.post(
            f"{url}/api/revoke",
            json={"name": lease.name, "token": lease.token, "force": True},
            headers=ACTION_HEADERS,
            auth=ADMIN,
        )
        assert answer.json().get("revoked") == 1, answer.text


def test_revoke_reports_when_lock_will_be_free(url: str, admin: tenure.Coordinator) -> None:
    lease = admin.acquire("web/revoked", node_id="web-2", lease_time=30)
    assert lease is not None
    order = {"name": "web/revoked", "token": lease.token, "force": False}
    answer = httpx.post(f"{url}/api/revoke", json=order, headers=ACTION_HEADERS, auth=ADMIN).json()
    assert answer["revoked"] == 1
    assert 20 < answer["free_in"] <= 30
    assert lease.lost.wait(10)
    lease.release()
    details = httpx.get(f"{url}/api/name", params={"name": "web/revoked"}, auth=VIEWER).json()
    assert details["state"]["leaders"] == []
    (period,) = details["history"]
    assert (period["node_id"], period["end"]) == ("web-2", "revoked")


def test_step_down_applies_only_to_the_leader_that_the_admin_saw(url: str, admin: tenure.Coordinator) -> None:
    with tenure.LeaderLatch(admin, "web/replaced") as latch:
        assert latch.wait(30)
        assert latch.lease is not None
        order = {"name": "web/replaced", "token": latch.lease.token - 1, "backoff": 0}
        refused = httpx.post(f"{url}/api/step-down", json=order, headers=ACTION_HEADERS, auth=ADMIN)
        assert (refused.status_code, "no longer leads" in refused.json()["error"]) == (409, True)


def test_drain_revokes_all_leases_of_one_holder(url: str, admin: tenure.Coordinator) -> None:
    leases = [admin.acquire(f"web/drained-{number}", node_id="old-machine", lease_time=30) for number in range(3)]
    other = admin.acquire("web/kept", node_id="new-machine", lease_time=30)
    answer = httpx.post(f"{url}/api/drain", json={"node_id": "old-machine"}, headers=ACTION_HEADERS, auth=ADMIN).json()
    assert answer["revoked"] == 3
    for lease in leases:
        assert lease is not None
        assert lease.lost.wait(10)
    assert other is not None
    other.check()
    other.release()


def test_bad_request_explains_expected_input(url: str) -> None:
    refused = httpx.post(f"{url}/api/revoke", json={"name": "x"}, headers=ACTION_HEADERS, auth=ADMIN)
    assert (refused.status_code, refused.text) == (
        400,
        "the body must be a JSON object with name (str), token (int), force (bool)",
    )
    bad = httpx.get(f"{url}/api/name", params={"name": "no name"}, auth=VIEWER)
    assert bad.status_code == 400
    assert "no name" in bad.json()["error"]
    bad = httpx.get(f"{url}/api/runs", params={"state": "lost"}, auth=VIEWER)
    assert (bad.status_code, "in_doubt" in bad.json()["error"]) == (400, True)
    for after in ("²", "9" * 5000):
        assert httpx.get(f"{url}/api/events", params={"after": after}, auth=VIEWER).status_code == 400


def test_events_are_streamed(url: str, admin: tenure.Coordinator) -> None:
    def next_event(lines: Iterator[str]) -> Any:
        return json.loads(next(line for line in lines if line.startswith("data: "))[6:])

    with httpx.stream("GET", f"{url}/api/events", params={"prefix": "web/stream"}, auth=VIEWER, timeout=20) as response:
        with admin.acquire("web/stream", lease_time=30):  # type: ignore[union-attr]
            pass
        lines = response.iter_lines()
        assert [next_event(lines)["kind"] for _ in range(2)] == ["granted", "released"]


def test_dashboard_can_be_mounted_in_application(admin: tenure.Coordinator) -> None:
    from starlette.applications import Starlette

    from tenure.web import app

    site = Starlette()
    site.mount("/tenure", app(admin, insecure=True))

    async def browse() -> None:
        transport = httpx.ASGITransport(site)
        async with httpx.AsyncClient(transport=transport, base_url="http://site", follow_redirects=True) as client:
            assert "<title>tenure</title>" in (await client.get("/tenure")).text
            assert (await client.get("/tenure/api/overview")).json()["role"] == "viewer"

    asyncio.run(browse())


@pytest.mark.shows("O27")
def test_web_command_prints_its_url_and_logs_wrong_passwords(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    arguments = ["web", "--connect", "memory:", "--listen", address]
    process = start(arguments, tmp_path, env={"TENURE_VIEWER_PASSWORD": VIEWER[1]})
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == f"tenure: the dashboard is at http://{address}\n"
        eventually(lambda: responds(f"http://{address}/healthz"), 20.0, "the server is up")
        with httpx.Client(base_url=f"http://{address}") as client:
            assert [client.get("/", auth=auth).status_code for auth in (None, VIEWER)] == [401, 200]
            for number in range(12):
                assert client.get("/", auth=(VIEWER[0], f"hunter{number}")).status_code == 401
            assert client.get("/", auth=VIEWER).status_code == 200, "the account is not locked"
    finally:
        process.terminate()
        _, log = process.communicate(timeout=30)
    logged = [line.partition("web.login_failed ")[2] for line in log.splitlines() if "web.login_failed" in line]
    assert logged == [f"user=viewer address=127.0.0.1 total={total}" for total in (1, 10)]
    assert "hunter" not in log


def responds(url: str) -> bool:
    try:
        return bool(httpx.get(url).status_code == 200)
    except httpx.TransportError:
        return False


def test_dashboard_without_password_requires_insecure_flag() -> None:
    from tenure.web import app

    with tenure.local() as coordinator, pytest.raises(tenure.UsageError, match="insecure=True"):
        app(coordinator)


def test_backend_outage_is_reported_in_responses_and_metrics() -> None:
    with tenure.connect("127.0.0.1:1", wait=False, timeout=0.2) as coordinator, serving(coordinator) as url:
        assert httpx.get(f"{url}/readyz").status_code == 503
        failed = httpx.get(f"{url}/api/leases", auth=VIEWER)
        assert failed.status_code == 503
        assert failed.json()["applied"] == "no"
        metrics = httpx.get(f"{url}/metrics", auth=VIEWER, timeout=30).text
        assert "\ntenure_jobs_readable 0\n" in metrics
        assert "\ntenure_backend_up 0\n" in metrics
        gauge = 'tenure_problems{area="backend",subject="raft",kind="unreachable"} 1'
        eventually(lambda: gauge in httpx.get(f"{url}/metrics", auth=VIEWER, timeout=30).text, 60)
        eventually(lambda: httpx.get(f"{url}/healthz").status_code == 200, 5.0)


def test_in_doubt_run_is_shown_counted_and_resolved_by_admin(url: str, admin: tenure.Coordinator) -> None:
    job = tenure.job(admin, "web-mail", max_attempts=1)(lambda run: run.step("send", lambda key: 1 / 0))
    job.run("a")

    def problems() -> list[Any]:
        return [
            each
            for each in httpx.get(f"{url}/api/jobs", auth=VIEWER).json()["problems"]
            if each["job"]["name"] == "web-mail"
        ]

    eventually(problems, 20)
    gauge = 'tenure_problems{area="job",subject="web-mail",kind="in_doubt"} 1\n'
    eventually(lambda: gauge in httpx.get(f"{url}/metrics", auth=VIEWER).text, 60)
    answer = {
        "command": "resolve",
        "name": "web-mail",
        "id": "a",
        "done": True,
        "token": problems()[0]["run"]["steps"][0]["token"],
    }
    for auth, changes, status in (
        (VIEWER, {}, 401),
        (ADMIN, {}, 400),
        (ADMIN, {"result": None, "token": 1}, 400),
        (ADMIN, {"command": "names"}, 400),
        (ADMIN, {"result": None}, 200),
    ):
        assert (
            httpx.post(f"{url}/api/job", json={**answer, **changes}, auth=auth, headers=ACTION_HEADERS).status_code
            == status
        )
    assert job.run("a").state == "done"


@pytest.mark.shows("O27")
@pytest.mark.parametrize("role", ["viewer", "admin"])
def test_short_password_is_refused(role: str, tenure_local: tenure.Coordinator) -> None:
    from tenure.web import app

    options: dict[str, Any] = {f"{role}_password": "p" * 15}
    with pytest.raises(tenure.UsageError, match=f"{role}_password is 15 bytes long"):
        app(tenure_local, insecure=True, **options)


@pytest.mark.shows("O29")
def test_large_command_is_refused(url: str) -> None:
    from tenure.web.actions import BODY_MAX_BYTES

    body = b" " * (BODY_MAX_BYTES + 1)
    assert httpx.post(f"{url}/api/job", content=body, headers=ACTION_HEADERS, auth=ADMIN).status_code == 413

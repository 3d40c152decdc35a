"""Tests for the dashboard behind a Django, FastAPI or Flask login, configured as in docs/monitoring.md."""

from __future__ import annotations

import asyncio
import io
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import tenure
from tests.docs.markdown import examples, mail_helper
from tests.integrations.support import Servers
from tests.support import eventually
from tests.support.nodes import free_ports
from tests.support.services import MailServer
from tests.web.support_browser import Browser

httpx = pytest.importorskip("httpx")
pytest.importorskip("starlette")

EXAMPLES = examples("docs/monitoring.md")
PAUSE, ACTION_HEADERS = {"command": "pause", "name": "mail"}, {"X-Tenure": "1"}
DJANGO = {
    "urls.py": EXAMPLES["django_urls"],
    "settings.py": """
SECRET_KEY = "x"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "urls"
STATIC_URL = "/static/"
APPS = "admin auth contenttypes sessions messages".split()
INSTALLED_APPS = [*(f"django.contrib.{name}" for name in APPS), "tenure.integrations.django"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3", "ATOMIC_REQUESTS": True}}
TENURE = {"CONNECT": "database"}
""",
    "prepare.py": """
import django
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
from tenure.integrations.django import coordinator, job

call_command("migrate", verbosity=0, skip_checks=True)
ada, bob = User.objects.create_superuser("ada", password="secret"), User.objects.create_user("bob")
eve = User.objects.create_user("eve", is_staff=True)
job("mail")(lambda run, address: None).submit("a", "ada@example.com")
""",
    "visit.py": """
from prepare import ada, bob, coordinator, eve
from django.test import Client

client = Client(enforce_csrf_checks=True)

def pause(**headers):
    order = {"command": "pause", "name": "mail"}
    return client.post("/tenure/api/job", order, "application/json", headers={"X-Tenure": "1", **headers}).status_code

def post_large_body(**headers):
    response = client.post("/tenure/api/job", bytes(5 << 20), "application/json", headers={"X-Tenure": "1", **headers})
    return response.status_code, len(response.wsgi_request.read()) >> 20

assert client.get("/tenure/").url == "/admin/login/?next=/tenure/"
assert client.get("/tenure/api/jobs").status_code == 403
client.force_login(bob)
token = {"X-CSRFToken": client.cookies["csrftoken"].value}
assert [client.get("/tenure/").status_code, client.get("/tenure/api/jobs").status_code, pause(**token)] == [403] * 3
client.force_login(eve)
token = {"X-CSRFToken": client.cookies["csrftoken"].value}
assert [client.get(url).status_code for url in ("/tenure/", "/tenure/api/job?name=mail&run=a")] == [403] * 2
assert pause(**token) == 403
assert post_large_body(**token) == (403, 5)
client.force_login(ada)
assert b"ada@example.com" in client.get("/tenure/api/job?name=mail&run=a").content
assert b"<title>tenure</title>" in client.get("/tenure/").content
token = dict([client.get("/tenure/api/overview").json()["csrf"]])
assert [pause(), pause(Origin="http://evil.example", **token)] == [403, 403]
assert not coordinator.jobs.state("mail").paused
assert post_large_body(**token) == (413, 3)
assert pause(**token) == 200
assert client.get("/tenure/api/job?name=mail").json()["paused"]
""",
}


@pytest.fixture
def url(tmp_path: Path) -> str:
    url = f"sqlite:///{tmp_path}/tenure.db"
    with tenure.connect(url) as coordinator:
        tenure.job(coordinator, "mail")(lambda run: None).submit("a")
    return url


def run_example(name: str, monkeypatch: pytest.MonkeyPatch, **modules: Any) -> None:
    for module, contents in modules.items():
        monkeypatch.setitem(sys.modules, module, SimpleNamespace(**contents))
    exec(compile(EXAMPLES[name], name, "exec", dont_inherit=True), {})


@dataclass
class User:
    name: str
    is_staff: bool
    is_admin: bool


@pytest.fixture
def fastapi_client(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    fastapi, testclient = pytest.importorskip("fastapi"), pytest.importorskip("starlette.testclient")
    from tenure.integrations.starlette import Tenure

    cookie = fastapi.Cookie("")

    def current_user(name: str = cookie) -> User:
        if not name:
            raise fastapi.HTTPException(401)
        return User(name, name != "customer", name == "ada")

    jobs = Tenure(url)
    app = fastapi.FastAPI(lifespan=jobs.lifespan)
    accounts = {"User": User, "current_user": current_user}
    run_example("fastapi_login", monkeypatch, shop={"app": app, "jobs": jobs}, accounts=accounts)
    with testclient.TestClient(app) as client:
        yield client


def test_fastapi_dependency_guards_the_dashboard(fastapi_client: Any, caplog: pytest.LogCaptureFixture) -> None:
    def statuses(name: str) -> list[int]:
        fastapi_client.cookies.set("name", name)
        reads = [fastapi_client.get(f"/ops{path}") for path in ("", "/page.js", "/api/jobs")]
        return [
            each.status_code
            for each in (*reads, fastapi_client.post("/ops/api/job", json=PAUSE, headers=ACTION_HEADERS))
        ]

    assert statuses("") == [401] * 4
    assert statuses("customer") == [403] * 4
    assert statuses("intern") == [200, 200, 200, 403]
    assert "web.command" not in caplog.text
    assert statuses("ada") == [200] * 4
    assert 'web.command user="ada" action=job request={"command":"pause","name":"mail"}' in caplog.text
    assert fastapi_client.post("/ops/api/job", json=PAUSE).status_code == 403, "a cross-site post must be rejected"
    assert fastapi_client.get("/ops/api/events").status_code == 404


@pytest.mark.shows("O29")
@pytest.mark.parametrize(("name", "status", "chunks"), [("customer", 403, 0), ("intern", 403, 0), ("ada", 413, 2)])
def test_fastapi_reads_a_body_only_for_an_admin(fastapi_client: Any, name: str, status: int, chunks: int) -> None:
    read = []

    async def body() -> AsyncIterator[bytes]:
        for number in range(10):
            read.append(number)
            yield bytes(1 << 20)

    async def post() -> Any:
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(fastapi_client.app), cookies={"name": name}
        ) as client:
            return await client.post("http://shop/ops/api/job", content=body(), headers=ACTION_HEADERS)

    assert (asyncio.run(post()).status_code, len(read)) == (status, chunks)


@pytest.mark.shows("O29")
def test_flask_session_guards_the_dashboard(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    flask = pytest.importorskip("flask")
    from tenure.integrations.flask import Tenure

    app = flask.Flask("shop")
    app.config.update(SECRET_KEY="x", TENURE={"CONNECT": url})
    jobs, client = Tenure(app), app.test_client()
    run_example("flask_login", monkeypatch, shop={"app": app, "jobs": jobs})
    app.register_blueprint(jobs.dashboard(lambda: flask.redirect("/login")), name="redirecting", url_prefix="/other")
    app.register_blueprint(jobs.dashboard(lambda: "anonymous"), name="mistaken", url_prefix="/mistaken")

    @app.before_request  # type: ignore[untyped-decorator, unused-ignore]
    def read_the_body_first() -> None:
        if "hook" in flask.request.args:
            flask.request.get_data()

    def post_large_body() -> tuple[int, int]:
        body = io.BytesIO(bytes(5 << 20))
        return client.post("/ops/api/job", input_stream=body, headers=ACTION_HEADERS).status_code, body.tell() >> 20

    try:
        assert post_large_body() == (403, 0)
        assert [client.get(f"/{path}/").status_code for path in ("ops", "other", "mistaken")] == [403, 302, 500]
        assert client.post("/ops/api/job", json=PAUSE, headers=ACTION_HEADERS).status_code == 403
        with client.session_transaction() as session:
            session.update(name="ada", is_staff=True)
        assert "<title>tenure</title>" in client.get("/ops", follow_redirects=True).text
        assert client.post("/ops/api/job", json=PAUSE, headers=ACTION_HEADERS).status_code == 200
        assert client.get("/ops/api/job?name=mail").json["paused"]
        assert post_large_body() == (413, 1)
        assert client.post("/ops/api/job?hook", json=PAUSE, headers=ACTION_HEADERS).status_code == 200
        with tenure.LeaderLatch(jobs.coordinator, "import") as latch:
            assert latch.wait(30)
        eventually(lambda: client.get("/ops/api/elections").json["states"] == {"stopped": 1}, 30)
        assert client.get("/ops/api/problems").json["totals"] == {"elections": 1, "jobs": 1}
        assert client.post("/ops/api/forget", json={"name": "import"}, headers=ACTION_HEADERS).status_code == 200
        assert client.get("/ops/api/election?name=import").status_code == 404
    finally:
        jobs.coordinator.close()


RESTRICTED = """
from prepare import coordinator, eve
from django.contrib.auth.models import Permission
from django.test import Client

client = Client(headers={"X-Tenure": "1"})
client.force_login(eve)
for status in (403, 200):
    response = client.post("/tenure/api/job", {"command": "pause", "name": "mail"}, "application/json")
    assert (response.status_code, client.get("/tenure/api/job?name=mail").status_code) == (status, status)
    assert coordinator.jobs.state("mail").paused == (status == 200)
    eve.user_permissions.add(Permission.objects.get(codename="change_user"))
"""


@pytest.mark.shows("L23")
def test_django_staff_user_with_the_named_permission_runs_commands(tmp_path: Path) -> None:
    pytest.importorskip("django")
    urls = DJANGO["urls.py"].replace('django.urls")', 'django.urls"), {"permission": "auth.change_user"}')
    files = {**DJANGO, "urls.py": urls, "visit.py": RESTRICTED}
    with Servers(tmp_path, files, DJANGO_SETTINGS_MODULE="settings") as servers:
        servers.run("python visit.py")


@pytest.mark.shows("L23", "V32")
def test_django_admits_only_superusers_who_act_with_the_csrf_token(tmp_path: Path) -> None:
    pytest.importorskip("django")
    with Servers(tmp_path, DJANGO, DJANGO_SETTINGS_MODULE="settings") as servers:
        printed = servers.run("python visit.py")
    assert printed.count("web.command") == printed.count('web.command user="ada"') == 1


def serves(url: str) -> bool:
    try:
        return bool(httpx.get(url, timeout=30).status_code < 400)
    except httpx.TransportError:
        return False


@pytest.mark.parametrize(
    "server",
    [
        "gunicorn 'django.core.wsgi:get_wsgi_application()' --threads 4 -b 127.0.0.1:",
        "uvicorn --factory django.core.asgi:get_asgi_application --port ",
    ],
    ids=["wsgi", "asgi"],
)
def test_superuser_logs_in_to_django_and_presses_a_button(browser: Browser, tmp_path: Path, server: str) -> None:
    pytest.importorskip("django")
    port = free_ports(1)[0]
    with Servers(tmp_path, DJANGO, DJANGO_SETTINGS_MODULE="settings") as servers:
        servers.run("python prepare.py")
        servers.start(f"{server}{port}")
        eventually(lambda: serves(f"http://127.0.0.1:{port}/tenure/"), 60)
        browser.load(f"http://127.0.0.1:{port}/tenure/")
        browser.driver.find_element("name", "username").send_keys("ada")
        browser.driver.find_element("name", "password").send_keys("secret\n")
        browser.sees("#health", "ada")
        # Discard the errors for the login page's static files, which this test does not serve.
        browser.take_log()
        browser.press("mail")
        browser.press("Pause")
        browser.press("Pause job")
        browser.sees("#news", "mail is paused")
        servers.wait_for('web.command user="ada"')
        browser.driver.delete_all_cookies()
        browser.sees("#outage", "not logged in")
        assert "Traceback" not in servers.log()


def test_admin_logs_in_to_a_dashboard_that_anyone_may_view(browser: Browser, tmp_path: Path) -> None:
    pytest.importorskip("fastapi")
    program = examples("docs/fastapi.md")["shop"].replace("=password)", "=password, insecure=True)")
    port, files = free_ports(1)[0], {"shop.py": program, **mail_helper()}
    url = f"http://127.0.0.1:{port}/tenure/"
    variables = {"TENURE_CONNECT": "sqlite:///tenure.db", "TENURE_ADMIN_PASSWORD": "only-on-my-laptop"}
    with MailServer() as mail, Servers(tmp_path, files, MAIL_SERVER=mail.address, **variables) as servers:
        mail.start()
        servers.start(f"uvicorn shop:app --port {port}")
        eventually(lambda: serves(url), 60)
        browser.load(url)
        browser.sees("header", "viewer", "Log in")
        # Pass the credentials in the URL, because a headless browser does not show the password prompt.
        browser.open(browser.run("return document.getElementById('login').href"), ("admin", "only-on-my-laptop"))
        browser.load(url)
        browser.sees("#health", "admin")
        assert "Log in" not in browser.text("header")
        for label in ("statements", "Run now", "Start run"):
            browser.press(label)
        browser.sees("#news", "Requested a run of")
        eventually(lambda: len(mail.mails) == 3, 60, "the statements arrive")

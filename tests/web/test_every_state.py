"""A real browser renders the states that the simulations reach, and an error in one row stays in that row."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator

import pytest

from tenure.testing import FakeCoordinator
from tests.simulation.billing import run as billing
from tests.simulation.billing.world import World as BillingWorld
from tests.simulation.elections.script import KINDS, draw_script
from tests.simulation.elections.world import World as ElectionWorld
from tests.simulation.jobs.workload import JOBS
from tests.simulation.jobs.world import COMMON, FAULTS
from tests.simulation.jobs.world import World as JobWorld
from tests.web.support import ADMIN, serving
from tests.web.support_browser import Browser
from tests.web.support_states import Page, Recorder, objects_in

pytestmark = pytest.mark.shows("N19")

PAGES_PER_CALL = 25
STOP_POLLING = """
    const modules = Promise.all([import("./page.kit.js"), import("./page.polling.js")]);
    return modules.then(([{ app }, { pollIn, startPolling }]) => {
      if (!app.overview) throw new Error("these are not the modules of the page");
      startPolling(() => {});
      pollIn(0);
    });
"""
SHOW_PERIODS = """
    return import("./page.history.js").then(({ periodsTable }) => {
      document.querySelector("#main").replaceChildren(periodsTable(arguments[0], true));
    });
"""
# Polls once for each recorded page and role, and returns what went wrong. An error response is no fault of the page.
RENDER = r"""
    const [recorded, roles] = arguments;
    return (async () => {
      const { poll } = await import("./page.js");
      const { checkHealth } = await import("./page.header.js");
      const { app } = await import("./page.kit.js");
      const faults = [];
      for (const [fragment, responses] of JSON.parse(recorded)) for (const role of roles) {
        responses.overview[1].role = role;
        window.fetch = async (url) => {
          const [status, body] = responses[new URL(url).pathname.split("/").pop()];
          return { status, ok: status === 200, json: async () => body };
        };
        // Let the health check of the previous poll finish, so that this poll starts its own.
        await checkHealth().catch((error) => { if (!error.status) throw error; });
        app.place = null;
        history.replaceState(null, "", fragment);
        if (location.hash !== fragment) throw new Error(`the browser did not go to ${fragment}`);
        await poll(() => true);
        const shown = document.body.cloneNode(true);
        for (const value of shown.querySelectorAll("code.value")) value.remove();
        const found = [
          !app.failed?.status && app.failed?.stack,
          ...[...shown.querySelectorAll(".broken")].map((row) => row.textContent),
          shown.innerHTML.replace(/data-key="[^"]*"/g, "")
            .match(/\b(undefined|null|NaN|Infinity|object [A-Z]).{0,80}/)?.[0],
        ];
        faults.push(...found.filter(Boolean).map((fault) => `${fragment} ${fault}`));
      }
      return faults;
    })();
"""


@pytest.fixture
def dashboard(browser: Browser, tenure_fake: FakeCoordinator) -> Iterator[Browser]:
    """A browser that has loaded the dashboard and stopped polling."""
    with serving(tenure_fake) as url:
        browser.open(url, ADMIN)
        # Load it again without credentials in the URL, with which `import()` would return new copies of the modules.
        browser.driver.get("about:blank")
        browser.load(url)
        browser.sees("#main", "Nothing is running yet")
        browser.run(STOP_POLLING)
        yield browser


def render(browser: Browser, pages: list[Page], roles: tuple[str, ...] = ("viewer", "admin")) -> list[str]:
    faults = []
    for start in range(0, len(pages), PAGES_PER_CALL):
        faults += browser.run(RENDER, json.dumps(pages[start : start + PAGES_PER_CALL]), roles)
    return faults


def states_in(pages: list[Page]) -> set[str]:
    return {each["state"] for each in objects_in(pages) if isinstance(each.get("state"), str)}


@pytest.fixture(scope="module")
def pages() -> list[Page]:
    """The pages of as many seeds as it takes to reach the states that an outage leaves behind."""
    wanted = {"ready", "running", "waiting", "retrying", "in_doubt", "failed", "cancelled", "done"}
    faults = ["kills", "service errors", "commands"]
    found: list[Page] = []
    for seed in range(20):
        recorder = Recorder()
        recorder.watch(JobWorld("store", "lost writes", seed, ["fragile", "billing"], faults), every=250)
        found += recorder.pages
        if states_in(found) >= wanted:
            return found
    pytest.fail("the simulation no longer reaches these states")


@pytest.mark.shows("O24")
@pytest.mark.parametrize(
    ("end", "led_for", "gap"),
    [("released", "30 s", "320 ms"), ("expired", "up to 30 s", "320 ms + up to a lease time")],
)
def test_time_until_a_lease_expired_is_not_shown_as_work(dashboard: Browser, end: str, led_for: str, gap: str) -> None:
    history = [
        {"slot": 0, "token": 2, "node_id": "b", "since": "2026-01-01T00:00:30.320Z", "held_for": 1, "end": ""},
        {"slot": 0, "token": 1, "node_id": "a", "since": "2026-01-01T00:00:00Z", "held_for": 30, "end": end},
    ]
    history[1] |= {"until": "2026-01-01T00:00:30Z", "over": True}
    dashboard.run(SHOW_PERIODS, history)
    assert dashboard.text("#periods [data-key='1'] td:nth-child(4)") == led_for
    assert dashboard.text("#periods [data-key='2'] td:nth-child(5)") == gap
    dashboard.screenshot(f"periods-{end}")


def test_jobs_under_faults(dashboard: Browser, pages: list[Page]) -> None:
    assert render(dashboard, pages) == []


@pytest.mark.parametrize(
    ("fragment", "endpoint", "rows", "field"),
    [
        ("#/", "problems", "problems", "since"),
        ("#/jobs", "jobs", "jobs", "recent"),
        ("#/jobs/[^/]+", "job", "open", "state"),
        ("#/runs/[^/]+", "runs", "runs", "id"),
    ],
)
def test_error_stays_in_its_row(
    dashboard: Browser, pages: list[Page], fragment: str, endpoint: str, rows: str, field: str
) -> None:
    matching = [page for page in pages if re.fullmatch(fragment, page.fragment)]
    page = copy.deepcopy(max(matching, key=lambda page: len(page.responses[endpoint][1].get(rows, ()))))
    count_rows = "return document.querySelectorAll('#main tr, #main li').length"
    assert render(dashboard, [page]) == []
    before = dashboard.run(count_rows)

    # JavaScript cannot convert this value to text or to a number.
    page.responses[endpoint][1][rows][0][field] = {"toString": None}
    (fault,) = render(dashboard, [page], ("admin",))
    assert "cannot be shown" in fault
    assert dashboard.run(count_rows) == before > 2
    assert any("TypeError" in entry["message"] for entry in dashboard.take_log())
    dashboard.screenshots(f"broken-{rows}")


@pytest.mark.campaign
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", FAULTS)
def test_every_kind_of_job(dashboard: Browser, fault: str) -> None:
    recorder = Recorder()
    names = list(JOBS)
    for start in range(0, len(names), 3):
        recorder.watch(JobWorld("store", fault, start, names[start : start + 3], COMMON), every=200)
    assert render(dashboard, recorder.pages) == []
    assert states_in(recorder.pages) >= {"ready", "running", "done"}


@pytest.mark.campaign
@pytest.mark.timeout(600)
@pytest.mark.parametrize("profile", [name for name in billing.PROFILES if name.endswith("-store")])
def test_months_of_billing(dashboard: Browser, profile: str) -> None:
    recorder = Recorder()
    recorder.watch(BillingWorld(*billing.PROFILES[profile], seed=0, days=120), every=200)
    assert render(dashboard, recorder.pages) == []
    assert "done" in states_in(recorder.pages)


@pytest.mark.campaign
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", KINDS)
def test_elections_with_sick_replicas(dashboard: Browser, kind: str) -> None:
    recorder = Recorder()
    seed_with_store = 3
    recorder.watch(ElectionWorld(draw_script(kind, seed_with_store), seed_with_store), every=1000)
    assert render(dashboard, recorder.pages) == []
    assert "led" in states_in(recorder.pages)

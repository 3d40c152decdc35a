"""The page in a real browser: what a person sees within two seconds, and does.

With ``SCREENSHOTS=DIRECTORY`` it writes the pictures of the documentation there.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tenure
import tenure.strategic
from tests.support import eventually
from tests.support_cluster import NodeGroup
from tests.web.support import ADMIN, VIEWER, serving

webdriver = pytest.importorskip("selenium.webdriver")
pytest.importorskip("starlette")

if shutil.which("chromium") is None or shutil.which("chromedriver") is None:
    pytest.skip("needs chromium and chromedriver", allow_module_level=True)


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium")
    profile = tmp_path_factory.mktemp("profile")
    flags = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"]
    flags += ["--disable-component-update", "--disable-sync", f"--user-data-dir={profile}", "--window-size=1200,800"]
    if os.geteuid() == 0:
        flags.append("--no-sandbox")
    for flag in flags:
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(options=options, service=webdriver.ChromeService(shutil.which("chromedriver")))
    yield driver
    driver.quit()


@pytest.fixture(scope="module")
def admin(tenure_group: NodeGroup) -> Iterator[tenure.Coordinator]:
    tenure_group.start()
    with tenure.connect(tenure_group.endpoints, role="admin") as coordinator:
        yield coordinator


@pytest.fixture(scope="module")
def url(admin: tenure.Coordinator) -> Iterator[str]:
    with serving(admin) as address:
        yield address


@pytest.fixture
def page(browser: Any, url: str) -> Callable[[tuple[str, str]], Any]:
    def open_as(user: tuple[str, str]) -> Any:
        browser.get(url.replace("http://", f"http://{user[0]}:{user[1].replace(' ', '%20')}@"))
        return browser

    return open_as


def text(browser: Any, where: str) -> str:
    """What is shown there now; the page may replace it meanwhile."""
    return str(browser.execute_script("return document.getElementById(arguments[0]).innerText", where))


def press(browser: Any, label: str) -> None:
    """Press the visible button with this label."""
    script = """
        const button = [...document.querySelectorAll("button")].find((each) => each.innerText === arguments[0] && each.offsetParent);
        if (button) button.click();
        return Boolean(button);
    """
    eventually(lambda: browser.execute_script(script, label), 10.0, f"the button {label!r} is there")


def picture(browser: Any, name: str) -> None:
    directory = os.environ.get("SCREENSHOTS")
    if directory:
        browser.save_screenshot(str(Path(directory) / f"{name}.png"))


def test_who_leads_since_when_and_who_before(page: Callable[..., Any], admin: tenure.Coordinator) -> None:
    for node, outcome in (("web-1:811", "completed"), ("web-3:92", "completed")):
        lease = admin.acquire("nightly-report", node_id=node, lease_time=60)
        assert lease is not None, outcome
        lease.release()
    lease = admin.acquire("nightly-report", node_id="web-2:4711", lease_time=60)
    assert lease is not None
    others = [admin.acquire(name, node_id=node, lease_time=90) for name, node in (("price-list", "web-1:811"), ("mail/outbox", "web-3:92"))]
    browser = page(VIEWER)
    eventually(lambda: "nightly-report" in text(browser, "leases"), 5.0, "the page shows the lease")
    assert "raft leader" in text(browser, "health")
    picture(browser, "leases")
    press(browser, "nightly-report")
    eventually(lambda: "web-3:92 gave it back" in text(browser, "history"), 5.0, "the history is shown")
    assert "web-2:4711 holds it" in text(browser, "details-now")
    assert "Revoke" not in text(browser, "details"), "a viewer cannot act"
    picture(browser, "history")
    assert not [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE" and "favicon" not in entry["message"]]
    for each in (lease, *others):
        assert each is not None
        each.release()


def test_an_admin_revokes_after_a_question_that_says_what_it_costs(page: Callable[..., Any], admin: tenure.Coordinator) -> None:
    lease = admin.acquire("stuck", node_id="worker-7", lease_time=60)
    assert lease is not None
    browser = page(ADMIN)
    press(browser, "stuck")
    press(browser, "Revoke")
    assert "worker-7 is told now to stop" in text(browser, "confirm-text")
    assert "at the latest in" in text(browser, "confirm-text")
    picture(browser, "revoke")
    browser.execute_script("document.getElementById('confirm-yes').click()")
    assert lease.lost.wait(10)
    eventually(lambda: "Revoked." in text(browser, "news"), 5.0, "the page says so")
    lease.release()


def test_a_confirmation_counts_for_the_holder_that_it_names(page: Callable[..., Any], admin: tenure.Coordinator) -> None:
    alice = admin.acquire("changes", node_id="alice")
    assert alice is not None
    browser = page(ADMIN)
    press(browser, "changes")
    press(browser, "Revoke")
    alice.release()
    bob = admin.acquire("changes", node_id="bob")
    assert bob is not None
    browser.execute_script("document.getElementById('force').click(); document.getElementById('confirm-yes').click()")
    eventually(lambda: text(browser, "news") != "", 5.0, "the page has an answer")
    assert bob.release(), "nobody was asked about bob"
    assert "Nothing was revoked" in text(browser, "news")


def test_a_group_shows_each_holder_and_its_candidates(page: Callable[..., Any], admin: tenure.Coordinator) -> None:
    first, second = (admin.acquire("resize", node_id=node, max_leaders=2) for node in ("w0", "w1"))
    assert first is not None
    assert second is not None
    admin.register_candidate("resize", tenure.strategic.CandidateInfo("w2", weight=3.0), 60.0)
    with first, second:
        browser = page(ADMIN)
        press(browser, "resize (slot 2 of 2)")
        press(browser, "Revoke all of w1")
        assert "w0 holds slot 1" in text(browser, "details-now")
        assert "weight 3, success rate 0.5" in text(browser, "candidates")
        press(browser, "Revoke all")
        assert second.lost.wait(10)
        first.verify()


def test_the_keyboard_keeps_its_place_and_opens_a_free_name(page: Callable[..., Any], admin: tenure.Coordinator) -> None:
    browser = page(ADMIN)
    eventually(lambda: "Make it the leader" in text(browser, "members"), 5.0)
    browser.execute_script("document.querySelector('#members button').focus()")
    with tenure.LeaderElector(admin, tenure.ElectionOptions(node_id="web-9")).leading("last-night"):
        eventually(lambda: "last-night" in text(browser, "leases"), 10.0, "the page has changed")
    assert browser.switch_to.active_element.tag_name == "button"
    browser.find_element("id", "search").send_keys("last-night\n")
    eventually(lambda: "web-9 gave it back" in text(browser, "history"), 5.0, "the history is shown")
    assert browser.find_element("id", "details").is_displayed()


def test_search_and_ten_thousand_leases(page: Callable[..., Any], admin: tenure.Coordinator) -> None:
    stop = threading.Event()

    def fifty_events_a_second() -> None:
        while not stop.wait(0.04):
            tenure.LeaderElector(admin).run_if_leader("busy", lambda: None)

    names = [f"tenant/{number}" for number in range(10_000)]
    sets = [admin.acquire_all(names[at : at + 64], lease_time=300) for at in range(0, len(names), 64)]
    events = threading.Thread(target=fifty_events_a_second)
    events.start()
    try:
        browser = page(VIEWER)
        eventually(lambda: "500 are shown" in text(browser, "found"), 20.0, "the page shows the first of them")
        frames_ms = browser.execute_async_script(
            "const done = arguments[0], took = []; let last;"
            "function frame(now) { took.push(now - last); last = now; took.length < 180 ? requestAnimationFrame(frame) : done(took) }"
            "requestAnimationFrame(now => { last = now; requestAnimationFrame(frame) })"
        )
        # A frame that takes longer than 100 ms is felt. Other tests on this machine cause a few.
        assert sorted(frames_ms)[-9] < 100, frames_ms
        browser.find_element("id", "search").send_keys("tenant/4242")
        eventually(lambda: text(browser, "found").startswith("1 of 10"), 5.0, "it finds one")
    finally:
        stop.set()
        events.join()
        for held in sets:
            assert held is not None
            held.release()


def test_a_killed_raft_leader_shows(
    page: Callable[..., Any], admin: tenure.Coordinator, tenure_group: NodeGroup
) -> None:
    browser = page(VIEWER)
    leader = admin.status().leader
    assert leader is not None
    eventually(lambda: f"raft leader {leader}" in text(browser, "health"), 5.0, "the page shows the raft leader")
    (node,) = [node for node in tenure_group.nodes if node.address == leader]
    node.kill()
    eventually(lambda: f"raft leader {leader}" not in text(browser, "health"), 2.0, "the page has changed")
    eventually(lambda: "raft leader 127" in text(browser, "health"), 10.0, "the next one is shown")
    tenure_group.start()


def test_a_wrong_password_shows_nothing(browser: Any, url: str) -> None:
    browser.get(url.replace("http://", "http://viewer:wrong@"))
    assert "tenure" not in browser.title


def test_admin_answers_a_doubt_and_pauses_its_job(page: Callable[[tuple[str, str]], Any], admin: tenure.Coordinator) -> None:
    job = tenure.job(admin, "page-mail", options=tenure.JobOptions(tries=1))(lambda run: run.step("send", lambda key: 1 / 0))
    job.run("a")
    browser = page(ADMIN)
    eventually(lambda: "page-mail, run a, is in doubt" in text(browser, "stuck"), 20)
    for label, where, shown in (("It happened", "jobs", "1 ready"), ("Pause", "jobs", "paused")):
        browser.find_element("xpath", f"//*[(self::tr or self::p) and contains(., 'page-mail')]//button[.='{label}']").click()
        browser.find_element("id", "confirm-yes").click()
        eventually(lambda where=where, shown=shown: shown in text(browser, where), 20)  # type: ignore[misc]
    assert admin.jobs.state("page-mail").paused

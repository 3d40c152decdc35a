"""Browser tests for the dashboard's tabs for leases and the Raft group."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import tenure
import tenure.strategic
from tests.strategic.support import standing
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.web.support import ADMIN, VIEWER, serving
from tests.web.support_browser import WITHIN_S, Browser
from tests.web.support_shop import crowded

pytest.importorskip("starlette")


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeGroup]:
    """Provide a separate Raft group, because the dashboard would also show the jobs that other tests leave behind."""
    with NodeGroup(tmp_path_factory.mktemp("group")) as started:
        yield started


@pytest.fixture(scope="module")
def admin(group: NodeGroup) -> Iterator[tenure.Coordinator]:
    with tenure.connect(group.endpoints, role="admin") as coordinator:
        yield coordinator


@pytest.fixture(scope="module")
def url(admin: tenure.Coordinator) -> Iterator[str]:
    with serving(admin) as address:
        yield address


def test_lease_details_show_current_and_previous_holders(browser: Browser, url: str, admin: tenure.Coordinator) -> None:
    for node in ("web-1:811", "web-3:92"):
        tenure.LeaderElector(admin, tenure.ElectionOptions(node_id=node)).run_if_leader("nightly-report", lambda: None)
    holders = {"nightly-report": "web-2:4711", "price-list": "web-1:811", "mail/outbox": "web-3:92"}
    leases = [admin.acquire(name, node_id=node, lease_time=90) for name, node in holders.items()]
    browser.screen(height=520)
    browser.open(f"{url}/#/leases", VIEWER)
    browser.sees("#health", "Raft leader")
    browser.press("nightly-report")
    browser.sees("#history", "Released web-3:92")
    browser.sees("#details-now", "web-2:4711 holds the lease")
    assert "Revoke" not in browser.text("#details"), "a viewer cannot act"
    browser.screenshot("leases")
    assert all(lease and lease.release() for lease in leases)


def test_revocation_asks_for_confirmation_and_explains_its_effect(
    browser: Browser, url: str, admin: tenure.Coordinator
) -> None:
    lease = admin.acquire("stuck", node_id="worker-7", lease_time=60)
    assert lease is not None
    browser.open(f"{url}/#/leases/stuck", ADMIN)
    browser.press("Revoke")
    browser.sees("#confirm-text", "worker-7 will be notified to stop", "once it has stopped, within")
    browser.press("Revoke lease")
    assert lease.lost.wait(10)
    browser.sees("#news", "Revoked.")
    lease.release()


def test_revoke_confirmation_applies_only_to_named_holder(
    browser: Browser, url: str, admin: tenure.Coordinator
) -> None:
    alice = admin.acquire("changes", node_id="alice")
    assert alice is not None
    browser.open(f"{url}/#/leases/changes", ADMIN)
    browser.press("Revoke")
    alice.release()
    bob = admin.acquire("changes", node_id="bob")
    assert bob is not None
    browser.run("document.getElementById('force').click()")
    browser.press("Revoke lease")
    browser.sees("#news", "Nothing was revoked")
    assert bob.release(), "bob's lease must not be revoked without confirmation"


def test_a_group_shows_each_holder_and_its_candidates(browser: Browser, url: str, admin: tenure.Coordinator) -> None:
    first, second = (admin.acquire("resize", node_id=node, max_leaders=2) for node in ("w0", "w1"))
    assert first is not None
    assert second is not None
    with first, standing(admin, "resize", "w2", weight=3.0):
        browser.open(f"{url}/#/leases", ADMIN)
        browser.press("resize (slot 2 of 2)")
        browser.press("Revoke all of w1")
        browser.sees("#details", "w0 holds slot 1", "w2 Waiting 0 3")
        browser.press("Revoke all")
        assert second.lost.wait(10)
        first.verify()
    second.release()


def test_search_keeps_focus_during_updates_and_opens_free_lock(
    browser: Browser, url: str, admin: tenure.Coordinator
) -> None:
    browser.open(f"{url}/#/leases", ADMIN)
    browser.sees("main", "Leases")
    browser.type("/")
    browser.type("last-")
    with tenure.LeaderElector(admin, tenure.ElectionOptions(node_id="web-9")).leading("last-night"):
        browser.sees("#leases", "last-night")
    browser.type("night\n")
    browser.sees("#history", "Released web-9")


def test_killed_raft_leader_is_shown_as_unreachable(
    browser: Browser, url: str, admin: tenure.Coordinator, group: NodeGroup
) -> None:
    leader = admin.status().leader
    browser.open(f"{url}/#/store", ADMIN)
    browser.sees("#members", f"{leader} Leader", "Make leader")
    browser.sees("#promises", *admin.promises.sentences())
    (node,) = [node for node in group.nodes if node.address == leader]
    node.kill()
    eventually(lambda: f"Raft leader {leader}" not in browser.text("#health"), WITHIN_S, "the page has changed")
    browser.sees("#members", f"{leader} Unreachable", "Leader")
    group.start()


def test_a_wrong_password_shows_nothing(browser: Browser, url: str) -> None:
    browser.open(url, ("viewer", "wrong"))
    assert "tenure" not in browser.driver.title


def test_thousand_jobs_and_ten_thousand_leases(browser: Browser, url: str, admin: tenure.Coordinator) -> None:
    with crowded(admin):
        browser.open(f"{url}/#/jobs", VIEWER)
        browser.sees("#headline", "25 of 1,000 jobs need attention")
        browser.type("/")
        browser.type("report-777")
        eventually(lambda: browser.text("#jobs").startswith("report-777"), WITHIN_S, "the search finds the job")
        browser.press("Leases")
        browser.sees("#found", "are shown")
        browser.type("/")
        browser.type("tenant/4242")
        browser.sees("#found", "1 of 10,00")


CUT_TEXTS = """
    const isCut = (each) => each.scrollWidth > each.clientWidth && getComputedStyle(each).overflowX === "hidden";
    return [...document.querySelectorAll("main *, dialog *")].filter(isCut).map((each) => each.innerText);
"""


@pytest.mark.shows("T20")
def test_phone_shows_the_whole_name_of_each_holder(browser: Browser) -> None:
    holders = ["shop-7d9f8b6c5-x2k4q:4711", "shop-7d9f8b6c5-m8r7w:4712"]
    with tenure.local() as coordinator, serving(coordinator) as address, ExitStack() as stack:
        stack.enter_context(coordinator.acquire("import", node_id=holders[0], lease_time=600))  # type: ignore[arg-type]
        for holder in holders:
            latch = tenure.LeaderLatch(coordinator, "consumer", node_id=holder)
            stack.enter_context(latch)
            assert holder != holders[0] or latch.wait(WITHIN_S)
        pages = {
            "leases": "#leases",
            "leases/import": "#history",
            "elections": "main",
            "elections/consumer": "#periods",
        }
        for page, part in pages.items():
            browser.open(f"{address}/#/{page}", ADMIN)
            browser.sees(part, holders[0])
            browser.screenshots(f"holders-{page.replace('/', '-')}")
            browser.screen(390)
            assert not [text for text in browser.run(CUT_TEXTS) if "shop-" in text], page

"""Browser tests for the home page, the elections and the managed Raft group."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure import MigrationGate, Supervisor
from tenure.cluster.platform import machine
from tenure.core.problems import runbook_link
from tenure.electors.leadership.leader import LeaderService
from tenure.electors.reports import progress, records, writer
from tenure.electors.reports.step_downs import request_step_down
from tenure.health import backend
from tenure.runtime.steps import without_loop
from tenure.strategic import RankedStrategy
from tests.cluster.group.conftest import fleet
from tests.cluster.group.support import Fleet
from tests.integrations.support import Servers
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.nodes import NodeGroup, free_ports
from tests.web.support import ADMIN, VIEWER, serving
from tests.web.support_browser import WITHIN_S, Browser

__all__ = ["fleet"]

pytest.importorskip("starlette")
httpx = pytest.importorskip("httpx")

HOSTILE = "<img src=x onerror=alert(1)>\"'&" + "w" * 90


def row(name: str) -> str:
    return f"#elections [data-key='{name}']"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def latch(stack: ExitStack, coordinator: tenure.Coordinator, name: str, **kwargs: Any) -> tenure.LeaderLatch:
    return stack.enter_context(tenure.LeaderLatch(coordinator, name, **kwargs))


def leader(stack: ExitStack, coordinator: tenure.Coordinator, name: str, **kwargs: Any) -> LeaderService:
    """Start a leader whose function returns at once if it has a ``pause``, and otherwise runs until it is stopped."""
    decorate = tenure.leader(coordinator, name, **kwargs)
    service = decorate(lambda: None) if "pause" in kwargs else decorate(lambda stop: stop.wait())
    stack.callback(service.close)
    service.start()
    return service


def fail_as_leader(coordinator: tenure.Coordinator, name: str, error: Exception, **kwargs: Any) -> None:
    lost = threading.Event()

    def work(_: object) -> None:
        raise error

    def close(_: object) -> None:
        failing.close()
        lost.set()

    with tenure.LeaderLatch(coordinator, name, on_elected=work, on_lost=close, **kwargs) as failing:
        assert lost.wait(WITHIN_S)


@pytest.mark.shows("L9")
def test_a_dead_node_and_a_failing_leader_are_shown_and_then_the_lost_quorum(
    browser: Browser, tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "MISSING_MARGIN_S", 1.0)
    addresses = sorted(f"127.0.0.1:{port}" for port in free_ports(3))
    program = Path(__file__).with_name("program_replica.py").read_text()
    servers = stack.enter_context(Servers(tmp_path, {"replica.py": program}))
    replicas = [
        servers.start(f"python replica.py web-{number} {address} {','.join(addresses)}")
        for number, address in enumerate(addresses, 1)
    ]
    servers.wait_for("leader.work_failed")
    url = stack.enter_context(serving(stack.enter_context(tenure.connect(addresses, timeout=3, wait=False))))
    browser.open(url, VIEWER)
    browser.sees("#home-group", "3 of 3 reachable", "1 more failure")
    browser.press("Show members")
    browser.sees("#members", machine.default_zone(), *(f"{machine.host_name()} {address}" for address in addresses))
    assert not re.search(r"\w{8}(-\w{4}){3}", browser.text("#members").replace(machine.host_name(), ""))
    browser.screenshots("default-zones")
    browser.press("Overview")
    # A killed replica takes its unpublished failures with it, and the others back off before they fail again.
    failing = "price-feed The leader's function has failed"
    browser.sees("#problems", failing)

    replicas[2].kill()
    browser.sees("#problems", f"Voter {addresses[2]} has not responded", failing)
    browser.sees("#headline.bad", "2 problems need attention")
    browser.sees("#problems", runbook_link("backend", "voter_missing"), runbook_link("election", "failing"))
    browser.sees(row("price-feed"), "Failing", "KeyError: 'FEED_URL'")
    browser.sees(row("consumer"), "Led")
    browser.sees("#home-group", "2 of 3 reachable", "No further failure")
    assert "job" not in browser.text("body").lower()
    browser.screenshots("dead-node")
    browser.press("price-feed")
    browser.sees("#who-led", "No leader", "Failed")
    browser.screenshots("failing-election")
    browser.press("Leases")
    browser.sees("#leases", "consumer")
    browser.sees("#health.bad", "2 problems")

    replicas[1].kill()
    browser.sees("#outage", "no quorum", "out of date")
    browser.sees("main.stale #leases", "consumer")
    browser.open(f"{url}/#/elections/price-feed", VIEWER)
    browser.sees("main.stale #last-error", "KeyError: 'FEED_URL'")
    browser.screenshots("no-quorum-election")
    browser.press("Overview")
    browser.sees("#headline.bad", "The Raft group has no quorum")
    browser.sees("#problems", f"waiting for the data of {addresses[1]}, {addresses[2]}")
    browser.sees("#home-elections.stale", "as last read", "consumer")
    browser.screenshots("no-quorum")

    # This dashboard has never been able to read anything.
    new_url = stack.enter_context(serving(stack.enter_context(tenure.connect(addresses, timeout=1, wait=False))))
    for page in ("elections", "jobs", "leases"):
        browser.open(f"{new_url}/#/{page}", VIEWER)
        browser.sees("main", "The Raft group has no quorum", "cannot be read", "tenure recover", "1 of 3 reachable")
    browser.open(f"{new_url}/#/store", VIEWER)
    browser.sees("#members", f"{addresses[1]} Unreachable", f"{addresses[2]} Unreachable")
    browser.sees("#health.bad", "No quorum")
    browser.screenshots("no-quorum-group")


@pytest.mark.shows("M27")
def test_the_pages_show_who_leads_and_why_and_who_votes(
    browser: Browser, fleet: Fleet, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(host: str, zone: str, *address: str) -> str:
        monkeypatch.setattr(machine, "host_name", lambda: host)
        return fleet.start(*address, node_id=host, zone=zone)

    addresses = fleet.listed = [f"127.0.0.1:{port}" for port in free_ports(3)]
    for number, zone in enumerate("abc"):
        start(f"web-{number + 1}", f"eu-west-1{zone}", addresses[number])
    fleet.await_ready(*addresses)
    addresses = list(addresses)
    addresses += [start(f"web-{number}", "eu-west-1c") for number in (4, 5)]
    fleet.await_ready(*addresses)
    fleet.close(removed := addresses.pop(2))
    fleet.await_voters(*addresses[:3])
    webs = [fleet.running[address] for address in addresses]
    consumers = []
    for rank, web in enumerate(webs):
        consumers.append(leader(stack, web, "order-consumer", pause=1, strategy=RankedStrategy(), rank=rank))
        indexer = latch(stack, web, "search-indexer", max_leaders=2)
        eventually(lambda: consumers[0].is_leader, WITHIN_S)
        assert rank > 1 or indexer.wait(WITHIN_S)
    url = stack.enter_context(serving(fleet.connect(role="admin")))

    browser.open(url, ADMIN)
    browser.sees(row("order-consumer"), "Leader · RankedStrategy Led", "web-1 elected", "web-2 and 2 more")
    browser.sees(row("search-indexer"), "Latch · 2 leaders Led web-1 and web-2 web-4 and web-5")
    browser.sees("#headline.good", "No problems")
    browser.press("order-consumer")
    browser.press("Step down")
    browser.sees("#confirm-text", "web-1 stops its work")
    browser.screenshot("step-down")
    browser.press("Ask to step down")
    eventually(lambda: consumers[1].is_leader, WITHIN_S)
    browser.sees("#leaders", "web-2 elected", "rank 1")
    browser.sees("#standbys", "web-1 not a candidate")
    browser.sees("#candidates", "web-2 Leading 1", "web-4 Waiting 2")
    browser.sees("#periods", "web-2 Held", "web-1 Released")
    assert browser.text("#timeline").startswith("web-1 web-2 No leader")
    browser.sees("#election-title", "last success")
    browser.screenshots("election")

    browser.press("Raft group")
    browser.sees(
        "#group-facts", "3 of 3 reachable", "1 more failure", "Spares 1", "Zones with a voter 3", "Raft leader web-"
    )
    browser.sees("#members", f"web-1 {addresses[0]}", "eu-west-1a")
    browser.sees("#health", "Raft leader web-")
    browser.sees("#spares", f"web-5 {addresses[3]} Spare eu-west-1c")
    browser.sees("#changes", f"{removed} stopped being a voter", f"web-4 ({addresses[2]}) became a voter")
    browser.screenshots("group")

    for web in webs[:3]:
        fail_as_leader(web, "price-feed", ConnectionError("feed.example refused the connection"))
    for web in webs[2:]:
        leader(stack, web, "price-feed")
    stack.enter_context(webs[0].acquire("catalog-import", lease_time=600))  # type: ignore[arg-type]
    browser.press("Overview")
    browser.sees("#headline.bad", "1 problem needs attention", "3 elections · 1 lease")
    browser.sees(row("price-feed"), "Failing", "ConnectionError: feed.example", "3 in a row")
    assert browser.text("#leases").startswith("catalog-import web-1")
    browser.sees(row("order-consumer"), "last success")
    browser.screenshots("elections")


def test_hostile_text_stays_text_and_a_stopped_election_can_be_forgotten(
    browser: Browser, tmp_path: Path, stack: ExitStack
) -> None:
    group = stack.enter_context(NodeGroup(tmp_path, 1))
    url = stack.enter_context(serving(stack.enter_context(tenure.connect(group.endpoints))))
    browser.open(url, ADMIN)
    browser.sees("main", "No problems", "Nothing is running yet")
    browser.screenshots("unused")
    name = "tenant/" + "n" * 90
    with tenure.connect(group.endpoints) as process:
        for _ in range(3):
            fail_as_leader(process, name, ValueError(f"\ud800{HOSTILE}"), node_id=HOSTILE)
        running = latch(stack, process, name, node_id=HOSTILE, strategy=RankedStrategy(), metadata={HOSTILE: HOSTILE})
        browser.sees("#elections", f"Failing {HOSTILE}")
        browser.sees("#problems", "ValueError", HOSTILE)
        browser.screenshots("hostile-home")
        browser.press(name)
        for part in ("#leaders", "#last-error", "#candidates", "#timeline"):
            browser.sees(part, HOSTILE)
        assert not browser.run("return document.images.length")
        assert browser.run("return document.querySelectorAll('#timeline .holder .bad').length") == 3
        assert browser.run("return document.querySelectorAll('#timeline .gaps rect').length") > 0
        assert "Forget" not in browser.text("main")
        browser.screenshots("hostile-election")
        running.close()
    browser.sees("#election-title", "Stopped")
    browser.press("Forget")
    browser.press("Forget election")
    browser.sees("main", "No elections")


@pytest.mark.shows("M27")
def test_a_migration_is_shown_until_and_after_it_is_applied(
    browser: Browser, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "ELECTOR_DELAY_S", 0.0)
    coordinator = stack.enter_context(tenure.local(node_id="web-1"))
    latch(stack, coordinator, "webhooks")
    gate = MigrationGate(coordinator)
    assert gate.run("schema-v2", lambda: None).applied
    assert not gate.run("schema-v3", lambda: int("paid_at")).applied
    browser.open(stack.enter_context(serving(coordinator)), ADMIN)
    browser.sees(row("schema-v2"), "Migration Applied")
    browser.sees(row("schema-v3"), "Migration", "ValueError")
    assert "Applied" not in browser.text(row("schema-v3"))
    browser.screenshots("migration-failed")
    assert gate.run("schema-v3", lambda: None).applied
    browser.sees("#home-elections", "1 led · 2 applied")
    assert re.findall(r"webhooks|schema-v\d", browser.text("#elections")) == ["webhooks", "schema-v3", "schema-v2"]
    assert gate.run("schema-v4", lambda: browser.sees(row("schema-v4"), "Migrating web-1")).applied
    browser.sees(row("schema-v4"), "Applied")
    browser.screenshots("migrations")
    browser.press("schema-v3")
    browser.sees("main", "Applied", "Who ran it", "web-1 Released")
    assert "No leader" not in browser.text("main")
    browser.screenshots("migration")


@pytest.mark.shows("M27")
def test_a_supervisor_lists_its_keys_and_an_elector_its_runs(browser: Browser, stack: ExitStack) -> None:
    coordinator = stack.enter_context(tenure.local(node_id="web-1"))
    tenure.LeaderElector(coordinator).run_if_leader("report", lambda: None)
    stack.enter_context(Supervisor(coordinator, lambda: ["acme", "globex"], lambda key: None, name="tenants"))
    browser.open(stack.enter_context(serving(coordinator)), ADMIN)
    browser.sees(row("tenants"), "Supervisor Led web-1 2 keys")
    stack.enter_context(tenure.Lock(coordinator, "order/17"))
    browser.sees("#home-leases", "1 held", "order/17")
    browser.screenshots("supervisor")
    browser.press("tenants")
    browser.press("globex")
    browser.sees("#details", "tenants/globex", "web-1 holds the lease")
    browser.run("location.hash = '#/elections/report'")
    browser.sees("#who-led", "web-1 Released")
    assert "No leader" not in browser.text("main"), "an elector has no leader between its runs"


@pytest.mark.shows("V37")
def test_a_supervisor_marks_its_failing_and_waiting_keys(browser: Browser, stack: ExitStack) -> None:
    def work(key: str) -> None:
        if key == "umbrella":
            raise OSError("<b>no database</b>")
        if key == "globex":
            raise tenure.NotDone("HTTP 429", retry_after=600)

    coordinator = stack.enter_context(tenure.local(node_id="web-1"))
    stack.enter_context(Supervisor(coordinator, lambda: ["acme", "globex", "umbrella"], work, name="tenants"))
    browser.open(stack.enter_context(serving(coordinator)), ADMIN)
    browser.sees(row("tenants"), "1 key failing")
    browser.run("location.hash = '#/elections/tenants'")
    browser.sees(
        "#leaders", "3 · 1 failing", "umbrella OSError: <b>no database</b> Failing", "HTTP 429 Waiting", "acme"
    )
    browser.screenshots("troubled-keys")
    assert browser.text("#leaders").count("umbrella") == 1


def test_a_grace_period_is_a_countdown_and_not_an_outage(
    browser: Browser, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.web.snapshots.MIN_AGE_POLL_INTERVALS", 1000)
    server = stack.enter_context(Redis().running())
    coordinator = stack.enter_context(tenure.connect(f"{server.url}?grace=590"))
    browser.open(stack.enter_context(serving(coordinator)), VIEWER)
    browser.sees("#grace", "Leases are granted again in 9 min")
    first = browser.text("#grace")
    eventually(lambda: browser.text("#grace") != first, WITHIN_S, "the time counts down between two reads")
    browser.sees("#headline", "No problems", "Redis is in its grace period")
    assert not browser.text("#outage")
    browser.screenshots("grace")
    server.stop()
    browser.open(stack.enter_context(serving(coordinator)), VIEWER)
    browser.sees("#headline.bad", "Redis is unavailable")
    browser.sees("#problems", "Unreachable")
    browser.screenshots("store-outage")


def test_a_thousand_elections(browser: Browser, tmp_path: Path, stack: ExitStack) -> None:
    group = stack.enter_context(NodeGroup(tmp_path, 1))
    coordinator = stack.enter_context(tenure.connect(group.endpoints))
    for number in range(1000):
        latch(stack, coordinator, f"tenant-{number:03}", lease_time=60, node_id="web-1")
    browser.open(stack.enter_context(serving(coordinator)), VIEWER)
    browser.sees("#home-elections", "1,000 led")
    browser.press("Show all 1,000")
    browser.sees("#pages", "1 to 50 of 1,000")
    browser.press("Next")
    browser.sees("#pages", "51 to 100 of 1,000")
    assert browser.text("#elections").startswith("tenant-050")
    browser.screenshots("thousand")
    browser.type("/")
    browser.type("-777")
    eventually(lambda: browser.text("#elections").startswith("tenant-777"), WITHIN_S, "the search finds the election")
    assert not browser.text("#pages")


def test_hung_work_and_a_replica_that_backs_off_are_shown(browser: Browser, stack: ExitStack) -> None:
    coordinator = stack.enter_context(tenure.local(node_id="web-1:7"))
    socket_answers = threading.Event()

    @tenure.leader(coordinator, "price-feed", late_after=0.1)
    def read_prices(stop: threading.Event) -> None:
        tenure.heartbeat()
        socket_answers.wait()

    assert latch(stack, coordinator, "price-feed", node_id="web-2:7").wait(WITHIN_S)
    read_prices.start()
    stack.callback(read_prices.close)
    stack.callback(socket_answers.set)
    browser.open(stack.enter_context(serving(coordinator)), VIEWER)
    browser.sees(row("price-feed"), "Led", "web-1:7")
    without_loop(request_step_down(coordinator, "price-feed", backoff_s=600))
    browser.sees(row("price-feed"), "Hung")
    browser.press("price-feed")
    browser.sees("main", "web-1:7 reports: The work for 'price-feed' makes no progress", "Backing off web-2:7")
    browser.screenshots("hung")


@pytest.mark.shows("Q5")
def test_empty_slot_is_shown_with_its_last_success(
    browser: Browser, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "NO_WORKER_S", 0.0)
    monkeypatch.setattr(records, "HEARTBEAT_S", 1.0)
    coordinator = stack.enter_context(tenure.local())
    stack.enter_context(tenure.leader(coordinator, "outbox", pause=1)(lambda: None))
    stack.enter_context(tenure.leader(coordinator, "poller", pause=1, late_after=5, max_leaders=2)(lambda: None))
    url = stack.enter_context(serving(coordinator))
    browser.open(url, VIEWER)
    browser.sees(row("outbox"), "Led", "last success")
    browser.sees(row("poller"), "Overdue", "a slot has no success")
    browser.screenshots("last-success")
    fits = """
        const note = document.querySelector(arguments[0]);
        note.querySelector("time").textContent = "9 h 59 min ago";
        return note.scrollWidth <= note.clientWidth;
    """
    assert browser.run(fits, f"{row('outbox')} td:nth-child(2) small"), "the time of the last success is cut off"
    browser.press("poller")
    browser.sees("main", "has never succeeded in slot 1", "Start more processes")
    browser.sees("#leaders", "1 of 2", "Slot 0", "last success", "Nobody Slot 1 · no success yet")
    browser.screenshots("empty-slot")
    metrics = httpx.get(f"{url}/metrics", auth=VIEWER, timeout=WITHIN_S).text
    assert re.findall(r'tenure_leader_last_success_timestamp_seconds{name="(\w+)"} 1\d{9}', metrics) == ["outbox"]

"""Check that the dashboard exports the same lease holder metrics on every backend."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tenure.core.holder_metrics import RECENT_MAX, RECENT_S, Holder, holder_lines
from tenure.electors.leadership import loop as leaders
from tests.support import eventually
from tests.web.support import VIEWER, serving

httpx = pytest.importorskip("httpx")
pytest.importorskip("starlette")


@pytest.fixture(params=["raft", "store"])
def coordinator(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tenure.Coordinator]:
    url = f"memory://{tmp_path.name}"
    with tenure.local() if request.param == "raft" else tenure.connect(url) as opened:
        yield opened


def scrape(url: str) -> str:
    return str(httpx.get(f"{url}/metrics", auth=VIEWER, timeout=30).text)


def test_dashboard_shows_current_and_former_holders_of_listed_names(coordinator: tenure.Coordinator) -> None:
    # Do this before the dashboard starts, to show that restarting the dashboard would not lose these metrics.
    with pytest.raises(ZeroDivisionError):
        tenure.LeaderElector(coordinator).run_if_leader("report", lambda: 1 / 0)
    for node_id in ("web-1", "web-2"):
        tenure.LeaderElector(coordinator, tenure.ElectionOptions(node_id=node_id)).run_if_leader("report", int)
    leases = [coordinator.acquire("group", node_id=node_id, max_leaders=2) for node_id in ("web-1", "web-2")]
    leases.append(coordinator.acquire("secret"))
    with serving(coordinator, metrics_names=["report", "group", "unused"]) as url:
        text = scrape(url)
        for expected in (
            "tenure_backend_up 1\n",
            'tenure_leading{name="report"} 0\n',
            'tenure_leading{name="group"} 2\n',
            'tenure_leading{name="unused"} 0\n',
            'tenure_holder_since_timestamp_seconds{name="group",slot="1",holder="web-2"} ',
            'tenure_previous_holder_until_timestamp_seconds{name="report",holder="web-2",reason="completed"} ',
            'tenure_recent_lease_ends{name="report",reason="failed"} 1\n',
            'tenure_recent_lease_ends{name="report",reason="completed"} 2\n',
        ):
            assert expected in text
        assert "secret" not in text
        for lease in filter(None, leases):
            lease.release()
        eventually(lambda: 'tenure_leading{name="group"} 0\n' in scrape(url), 20.0, "the release is shown")


def test_lease_of_a_dead_holder_is_shown_as_expired(coordinator: tenure.Coordinator) -> None:
    assert coordinator.acquire("report", lease_time=2) is not None
    with serving(coordinator, metrics_names=["report"]) as url:
        eventually(lambda: 'tenure_recent_lease_ends{name="report",reason="expired"} 1\n' in scrape(url), 20.0)
        assert 'tenure_leading{name="report"} 0\n' in scrape(url)


def test_leader_function_that_keeps_raising_is_shown_as_failing(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leaders, "PAUSE_S", 0.01)

    async def work(stop: object) -> None:
        raise ValueError("broken")

    def failures() -> int:
        return sum(period.reason == "failed" for period in coordinator.lease_history("poll"))

    async def main() -> None:
        leader = tenure.aio.leader(coordinator, "poll")(work)
        leader.start()
        await asyncio.to_thread(eventually, lambda: failures() >= 3, 20.0)
        await leader.close()

    asyncio.run(main())
    with serving(coordinator, metrics_names=["poll"]) as url:
        assert 'tenure_recent_lease_ends{name="poll",reason="failed"} ' in scrape(url)


def test_invalid_name_is_rejected() -> None:
    from tenure.web import app

    with tenure.local() as coordinator, pytest.raises(tenure.UsageError, match="metrics_names"):
        app(coordinator, insecure=True, metrics_names=["two words"])


def test_only_the_newest_lease_ends_of_the_last_ten_minutes_count() -> None:
    old = [Holder("a", 0, 1, 0, "failed")]
    many = [Holder(f"node-{token}", 0, token, RECENT_S, "completed") for token in range(100)]
    lines = list(holder_lines({"old": old, "many": many}, now=RECENT_S))
    assert [line for line in lines if line.startswith("tenure_recent")] == [
        f'tenure_recent_lease_ends{{name="many",reason="completed"}} {RECENT_MAX}'
    ]
    assert sum(line.startswith("tenure_previous") for line in lines) == 2

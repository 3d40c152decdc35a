"""Limits on the latency of an acquire, the load generator's statistics, and the dashboard's speed."""

from __future__ import annotations

from pathlib import Path

import pytest

import tenure
from bench.build import run_load
from bench.group import running_echo, running_group
from tenure.cluster.net.metrics_page import REQUEST_TIMEOUT_S
from tenure.testing import NodeGroup
from tests.web.conftest import browser, driver
from tests.web.support import VIEWER, serving
from tests.web.support_browser import Browser
from tests.web.support_hostile_clients import group, metrics_port, terminate_beside_stalled_clients
from tests.web.support_shop import crowded

__all__ = ["browser", "driver", "group", "metrics_port"]

# The ratio is about 5 on an idle machine. It was above 9 when a commit waited for the disk or ran in Python.
ACQUIRE_IN_ECHOES_MAX = 9.0
ROUNDS_MAX = 15
FRAMES = """
    const done = arguments[0], took = [];
    let last;
    function frame(now) {
        took.push(now - last);
        last = now;
        took.length < 180 ? requestAnimationFrame(frame) : done(took);
    }
    requestAnimationFrame(now => { last = now; requestAnimationFrame(frame) });
"""


def test_acquire_latency_is_a_small_multiple_of_an_echo() -> None:
    """Compare with an echo in the same round, because other load can distort one round but rarely all of them."""
    found = []
    with running_group() as group, running_echo() as (echo, _):
        for _ in range(ROUNDS_MAX):
            (bare,) = run_load(echo, 1, 1, [("echo", 100)])
            (acquire,) = run_load(group.leader(), 1, 1, [("acquire", 200)])
            found.append(acquire.p50_us / bare.p50_us)
            if found[-1] <= ACQUIRE_IN_ECHOES_MAX:
                return
    raise AssertionError(f"the ratio of acquire to echo latency was too high in all {ROUNDS_MAX} rounds: {found}")


@pytest.mark.parametrize(("connections", "in_flight"), [(1, 1), (8, 32)])
def test_rate_time_and_latency_agree(connections: int, in_flight: int) -> None:
    """By Little's law, the number of requests in flight equals the rate times the latency on any machine."""
    with running_echo() as (address, _):
        (echo,) = run_load(address, connections, in_flight, [("echo", 300)], warmup_ms=50)
    assert echo.ops_per_s == pytest.approx(echo.ops / echo.seconds, rel=0.01)
    assert 0 < echo.p50_us <= echo.p99_us <= echo.max_us * 1.02
    assert echo.ops_per_s * echo.p50_us / 1e6 < 3 * connections * in_flight
    assert echo.ops_per_s * echo.max_us / 1e6 > 0.5 * connections * in_flight


def test_servers_exit_before_a_stalled_client_times_out(group: NodeGroup, tmp_path: Path, metrics_port: int) -> None:
    terminate_beside_stalled_clients(group, tmp_path, metrics_port, within_s=0.8 * REQUEST_TIMEOUT_S)


def test_dashboard_is_smooth_with_a_thousand_jobs_and_ten_thousand_leases(browser: Browser, group: NodeGroup) -> None:
    with tenure.connect(group.endpoints, role="admin") as admin, serving(admin) as url, crowded(admin):
        for page, where, text in (("jobs", "#headline", "1,000 jobs"), ("leases", "#found", "are shown")):
            browser.open(f"{url}/#/{page}", VIEWER)
            browser.sees(where, text)
            frames_ms = browser.driver.execute_async_script(FRAMES)
            # Users notice frames that take over 100 ms.
            assert sorted(frames_ms)[-9] < 100, frames_ms

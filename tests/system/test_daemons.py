"""``tests.system.daemons``: real daemons under ``tenure run``, and releases whose command keeps dying."""

from __future__ import annotations

import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.docs.support_terminals import needs
from tests.system.daemons import DAEMONS, Event, late_work, print_figures, through_bad_release, through_faults


def test_work_is_late_only_after_a_successor_has_worked() -> None:
    starts = [Event(0, 0), Event(10, 1), Event(20, 0)]
    work = [Event(1, 0), Event(11, 0), Event(12, 1), Event(13, 0), Event(14, 1), Event(21, 0), Event(22, 1)]
    assert late_work(work, starts) == [Event(13, 0), Event(22, 1)]


@pytest.mark.campaign
@pytest.mark.shows("S10")
@pytest.mark.no_stalls("the judge limits the time of a takeover")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("daemon", DAEMONS)
def test_unchanged_daemon_never_works_on_two_replicas(daemon: str, tmp_path: Path) -> None:
    needs("prometheus", "redis-server")
    pytest.importorskip("celery", reason="needs the dependency group integrations")
    print_figures(daemon, through_faults(daemon, tmp_path, rounds=1))


@pytest.mark.campaign
@pytest.mark.shows("S11")
@pytest.mark.no_stalls("a lost lease would interrupt the series of failures")
@pytest.mark.timeout(1800)
def test_release_whose_command_keeps_dying_pages_and_keeps_the_group(tmp_path: Path) -> None:
    def release(lifetime_s: float) -> None:
        directory = Path(tempfile.mkdtemp(dir=tmp_path))
        print_figures(f"dies after {lifetime_s:g} s", through_bad_release(lifetime_s, directory))

    # The runs mostly wait, so they share their time. A command that lasts 200 s takes over 20 minutes, so
    # tests/health/test_commands.py covers it on a manual clock.
    with ThreadPoolExecutor() as pool:
        list(pool.map(release, (0, 45)))

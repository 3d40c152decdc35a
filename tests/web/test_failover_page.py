"""Browser tests for a leader whose process has gone, on a manual clock."""

from __future__ import annotations

from contextlib import closing

import pytest

import tenure
from tests.electors.support_presence import Fleet
from tests.electors.support_presence import fleet as fleet
from tests.web.support import VIEWER, serving
from tests.web.support_browser import Browser

pytest.importorskip("starlette")


def test_the_pages_tell_a_killed_leader_from_one_that_has_stopped(browser: Browser, fleet: Fleet) -> None:
    process = fleet.process("web-1")
    killed, stopped = (tenure.leader(process, name, pause=600)(lambda: None) for name in ("killed", "stopped"))
    with closing(killed), closing(stopped):
        killed.start()
        stopped.start()
        fleet.until(lambda: killed.is_leader and stopped.is_leader, step_s=0.01)
        stopped.close()
        fleet.crash(process)
    fleet.advance(180)
    with serving(fleet.observer) as url:
        browser.open(url, VIEWER)
        browser.sees("#elections [data-key='killed']", "Leader No process", "The lease of web-1 expired")
        browser.sees("#elections [data-key='stopped']", "Leader No process")
        assert "expired" not in browser.text("#elections [data-key='stopped']")
        browser.press("killed")
        browser.sees("#leaders", "Last leader The lease of web-1 expired")
        browser.sees("#timeline", "now")

"""Checks the files for plain machines in docs/raft-group.md. tests/system/platforms/procedures.py runs its commands."""

from __future__ import annotations

import re
import runpy

from tests.docs.markdown import blocks
from tests.docs.support_deployment import variables
from tests.support.project_files import ROOT, read

UNIT = read("deploy/embedded/shop.service")
SETTINGS = read("deploy/embedded/shop.env")
PRINTED = [block.text for block in blocks("docs/raft-group.md") if block.language == "text"]


def option(unit: str, name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", unit, re.MULTILINE)


def test_page_prints_the_settings_of_the_example() -> None:
    assert SETTINGS in PRINTED


def test_unit_leaves_time_for_the_handover() -> None:
    graceful_s = runpy.run_path(str(ROOT / "deploy/embedded/gunicorn.conf.py"))["graceful_timeout"]
    assert int(option(UNIT, "TimeoutStopSec")[0]) > graceful_s > int(variables(SETTINGS)["TENURE_DRAIN_TIMEOUT"])
    assert option(UNIT, "KillMode") == ["mixed"]

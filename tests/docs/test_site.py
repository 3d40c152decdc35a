"""The site builds without warnings, and its menu leads to every page."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.docs.markdown import markdown_files
from tests.support.project_files import ROOT
from tests.web.conftest import driver as driver

pytestmark = pytest.mark.timeout(900)

SIDEBAR_LINKS_MAX = 25
VISIBLE_LINKS = "return [...document.querySelectorAll('.sidebar-tree a')].filter(link => link.offsetParent).length"
MENU = "return [...document.querySelectorAll('.sidebar-tree a')].map(link => link.getAttribute('href'))"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    pytest.importorskip("sphinx")
    path = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--conf-dir", "docs", ".", str(path)]
    subprocess.run(command, cwd=ROOT, check=True)
    return path


def test_menu_has_every_page_but_shows_few_at_first(driver: Any, site: Path) -> None:
    assert "Leader election" in (site / "index.html").read_text()
    driver.get((site / "index.html").as_uri())
    pages = {page.replace(".md", ".html") for page in markdown_files() if page.startswith("docs/")}
    assert pages <= set(driver.execute_script(MENU))
    assert 0 < driver.execute_script(VISIBLE_LINKS) <= SIDEBAR_LINKS_MAX

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from tests.web.support_browser import Browser


@pytest.fixture(scope="package")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    webdriver = pytest.importorskip("selenium.webdriver")
    if shutil.which("chromium") is None or shutil.which("chromedriver") is None:
        pytest.skip("needs chromium and chromedriver")
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium")
    profile = tmp_path_factory.mktemp("profile")
    flags = [
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
        "--hide-scrollbars",
    ]
    flags += ["--disable-component-update", "--disable-sync", f"--user-data-dir={profile}"]
    # Chromium would otherwise ignore changes of the URL after the first 200 within ten seconds.
    flags.append("--disable-ipc-flooding-protection")
    if os.geteuid() == 0:
        flags.append("--no-sandbox")
    for flag in flags:
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    chromium = webdriver.Chrome(options=options, service=webdriver.ChromeService(shutil.which("chromedriver")))
    yield chromium
    chromium.quit()


@pytest.fixture
def browser(driver: Any) -> Iterator[Browser]:
    """Yield a browser, and fail the test if it logs a script error or a Content Security Policy violation."""
    opened = Browser(driver)
    opened.screen()
    yield opened
    driver.get("about:blank")
    assert not [entry for entry in opened.take_log() if entry["level"] == "SEVERE" and entry["source"] != "network"]

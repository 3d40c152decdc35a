"""Drives the dashboard in a browser, as a user would. Set ``SCREENSHOTS=DIRECTORY`` to save screenshots there."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from tests.support import eventually

WITHIN_S = 30.0
# Search only the topmost dialog, because a user could not click anything behind it.
PRESS = """
    const [label, near] = arguments;
    const top = document.querySelector("#confirm[open]") || document.querySelector("dialog[open]") || document;
    const fits = (each) => each.innerText.trim() === label && (each.closest("li, tr") || each).innerText.includes(near);
    const found = [...top.querySelectorAll("button, a")].find(fits);
    found?.click();
    return Boolean(found);
"""


class Browser:
    def __init__(self, driver: Any) -> None:
        self.driver = driver
        self._log: list[dict[str, Any]] = []

    def screen(self, width: int = 1280, height: int = 800, *, dark: bool = False) -> None:
        size = {
            "width": width,
            "height": height,
            "deviceScaleFactor": 1.5 if os.environ.get("SCREENSHOTS") else 1,
            "mobile": False,
        }
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def open(self, url: str, user: tuple[str, str]) -> None:
        self.load(url.replace("http://", f"http://{user[0]}:{user[1].replace(' ', '%20')}@"))

    def load(self, url: str) -> None:
        """Go to the URL. Chromium drops its requests when a container changes the machine's network, so repeat then."""
        while True:
            self.driver.get(url)
            entries = self.driver.get_log("browser")
            self._log += entries
            if not any("ERR_NETWORK_CHANGED" in entry["message"] for entry in entries):
                return
            self.driver.get("about:blank")

    def take_log(self) -> list[dict[str, Any]]:
        """Return and clear what the browser has logged."""
        entries, self._log = [*self._log, *self.driver.get_log("browser")], []
        return entries

    def run(self, script: str, *arguments: object) -> Any:
        return self.driver.execute_script(script, *arguments)

    def text(self, where: str) -> str:
        """Return the visible text of the first element that matches the selector, with whitespace collapsed."""
        return " ".join(self.run("return document.querySelector(arguments[0])?.innerText ?? ''", where).split())

    def sees(self, where: str, *texts: str) -> None:
        try:
            eventually(lambda: all(text in self.text(where) for text in texts), WITHIN_S)
        except AssertionError:
            raise AssertionError(
                f"{texts} not in {self.text(where)!r}; the page says {self.text('#outage')!r}"
            ) from None

    def press(self, label: str, near: str = "") -> None:
        """Click the button or link with this label, in the row that contains the text ``near``."""
        eventually(lambda: self.run(PRESS, label, near), WITHIN_S, f"{label!r} is there")

    def type(self, *keys: str) -> None:
        self.driver.switch_to.active_element.send_keys(*keys)

    def screenshot(self, name: str) -> None:
        if directory := os.environ.get("SCREENSHOTS"):
            self.run("document.getElementById('news').style.opacity = 0")
            self.driver.save_screenshot(str(Path(directory) / f"web-{name}.png"))

    def screenshots(self, name: str) -> None:
        """Check that the page fits the width of a phone, and take screenshots of all of it on three screens."""
        screens = [("-phone", 390, False), ("-dark", 1280, True), ("", 1280, False)]
        for suffix, width, dark in screens if os.environ.get("SCREENSHOTS") else screens[:1]:
            self.screen(width, 400, dark=dark)
            assert self.run("return document.documentElement.scrollWidth") <= width
            self.screen(width, self.run("return document.documentElement.scrollHeight") - 28, dark=dark)
            self.screenshot(name + suffix)
        self.screen()

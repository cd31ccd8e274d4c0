"""Headless Chromium, driven through ChromeDriver's WebDriver protocol."""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from steps import http, running

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1440,1100",
]
RECORD = r"""((ids) => {
    const text = (id) => [id, document.getElementById(id).innerText.trim().replace(/\s+/g, " ")];
    window.recorded = [];
    window.recorder = new MutationObserver(() => recorded.push(Object.fromEntries(ids.map(text))));
    recorder.observe(document.body, { childList: true, subtree: true });
})(arguments[0])"""


class Browser:
    def __init__(self, url: str) -> None:
        self.url = url

    def call(self, path: str, **parameters: object) -> Any:
        code, text = http(self.url + path, "POST", json.dumps(parameters).encode())
        assert code == 200, text
        return json.loads(text)["value"]

    def run(self, script: str, *arguments: object) -> Any:
        """Evaluates an expression, and awaits it if it is a promise."""
        return self.call("/execute/sync", script=f"return {script}", args=arguments)

    def text(self, element: str) -> str:
        """What the element with this id shows, with single spaces between its words."""
        return " ".join(self.run("document.getElementById(arguments[0]).innerText", element).split())

    def devtools(self, command: str, **parameters: object) -> Any:
        """Sends a command of the Chrome DevTools protocol."""
        return self.call("/goog/cdp/execute", cmd=command, params=parameters)

    @contextlib.contextmanager
    def recording(self, *elements: str) -> Iterator[list[dict[str, str]]]:
        """Yields a list that, once the block ends, has the texts of these elements after each change of the page."""
        frames: list[dict[str, str]] = []
        self.run(RECORD, elements)
        yield frames
        frames += self.run("(recorder.disconnect(), recorded)")

    @contextlib.contextmanager
    def phone(self) -> Iterator[None]:
        """Makes the window a touch screen of 360 by 740 pixels until the block ends."""
        self.devtools("Emulation.setDeviceMetricsOverride", width=360, height=740, deviceScaleFactor=1, mobile=True)
        self.devtools("Emulation.setTouchEmulationEnabled", enabled=True)
        try:
            yield
        finally:
            self.devtools("Emulation.setTouchEmulationEnabled", enabled=False)
            self.devtools("Emulation.clearDeviceMetricsOverride")


@contextlib.contextmanager
def chromium(profile: Path) -> Iterator[Browser]:
    flags = [*FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    with running("chromedriver", "--port=0") as driver:
        assert driver.stdout
        port = next(line for line in driver.stdout if "successfully" in line).split()[-1].rstrip(".")
        browser = Browser(f"http://127.0.0.1:{port}/session")
        wanted = {"goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "ALL"}}
        browser.url += "/" + browser.call("", capabilities={"alwaysMatch": wanted})["sessionId"]
        try:
            yield browser
        finally:
            http(browser.url, "DELETE")

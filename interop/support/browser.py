"""A headless Chromium, by the W3C's WebDriver protocol: Debian's packages chromium and chromium-driver."""

import base64
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from interop.support.programs import find_chromedriver

needs_chromium = pytest.mark.needs("chromium")

_OPTIONS = ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars"]


class Browser:
    """One window. Made by `open_browser`."""

    def __init__(self, driver: httpx.Client, session: str) -> None:
        self._driver, self._session = driver, session

    def ask(self, method: str, path: str, **body: Any) -> Any:
        """One command of the protocol; its value."""
        answer = self._driver.request(
            method, f"/session/{self._session}/{path}", json=body if method == "POST" else None
        )
        value = answer.json()["value"]
        assert answer.status_code == 200, value
        return value

    def devtools(self, command: str, **parameters: Any) -> Any:
        """One command of the DevTools protocol."""
        return self.ask("POST", "goog/cdp/execute", cmd=command, params=parameters)

    def open(self, url: str) -> None:
        """Go there, and wait until it is loaded."""
        self.ask("POST", "url", url=url)

    def run(self, script: str, *arguments: Any) -> Any:
        """What a script returns."""
        return self.ask("POST", "execute/sync", script=script, args=list(arguments))

    def text(self, selector: str = "body") -> str:
        """What people read there."""
        return str(self.run("return document.querySelector(arguments[0]).innerText", selector))

    def until(self, condition: Callable[[], Any], seconds: float = 60.0) -> Any:
        """What the condition gives as soon as it gives something."""
        deadline = time.monotonic() + seconds
        while not (found := condition()):
            assert time.monotonic() < deadline, self.text()
            time.sleep(0.05)
        return found

    def press(self, *keys: str) -> None:
        """Keys, one after the other, wherever the focus is."""
        for key in keys:
            for kind in ("keyDown", "keyUp"):
                self.devtools("Input.dispatchKeyEvent", type=kind, key=key, code=key, **_CODES.get(key, {}))

    def look(self, width: int, height: int = 900, *, dark: bool = False, still: bool = True) -> None:
        """The window's size, and what its user prefers."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 500
        )
        features = {
            "prefers-color-scheme": "dark" if dark else "light",
            "prefers-reduced-motion": "reduce" if still else "",
        }
        self.devtools(
            "Emulation.setEmulatedMedia", features=[{"name": name, "value": value} for name, value in features.items()]
        )

    def picture(self, path: Path) -> None:
        """The whole page, as a PNG file."""
        found = self.devtools("Page.captureScreenshot", captureBeyondViewport=True)
        path.write_bytes(base64.b64decode(found["data"]))

    def complaints(self) -> list[str]:
        """What the browser says in its console since it was asked last: errors and what a policy forbids."""
        return [each["message"] for each in self.ask("POST", "se/log", type="browser")]


_CODES: dict[str, dict[str, Any]] = {
    "Tab": {"windowsVirtualKeyCode": 9},
    "Enter": {"windowsVirtualKeyCode": 13, "text": "\r"},
    "ArrowLeft": {"windowsVirtualKeyCode": 37},
    "ArrowRight": {"windowsVirtualKeyCode": 39},
    "Home": {"windowsVirtualKeyCode": 36},
}


@contextmanager
def open_browser() -> Iterator[Browser]:
    """A browser for the time of a block."""
    with subprocess.Popen([find_chromedriver(), "--port=0"], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            said = next(line for line in process.stdout if "started successfully on port" in line)
            port = int(said.rstrip(".\n").rpartition(" ")[2])
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as driver:
                chrome = {"args": _OPTIONS}
                wanted = {"goog:chromeOptions": chrome, "goog:loggingPrefs": {"browser": "ALL"}}
                made = driver.post("/session", json={"capabilities": {"alwaysMatch": wanted}}).json()["value"]
                assert "sessionId" in made, made
                browser = Browser(driver, made["sessionId"])
                try:
                    yield browser
                finally:
                    driver.delete(f"/session/{made['sessionId']}")
        finally:
            process.terminate()

"""A headless Chromium driven through WebDriver. It needs Debian's chromium and chromium-driver packages."""

import base64
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from interop.support.cli_runner import LIMIT, wait_until
from interop.support.programs import find_chromedriver

needs_chromium = pytest.mark.needs("chromium")

_OPTIONS = ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars"]


class Browser:
    """One window. Made by `open_browser`."""

    def __init__(self, driver: httpx.Client, session: str) -> None:
        self._driver, self._session = driver, session

    def ask(self, method: str, path: str, **body: Any) -> Any:
        """Send a WebDriver command and return its value."""
        answer = self._driver.request(
            method, f"/session/{self._session}/{path}", json=body if method == "POST" else None
        )
        value = answer.json()["value"]
        assert answer.status_code == 200, value
        return value

    def devtools(self, command: str, **parameters: Any) -> Any:
        """Send a DevTools command and return its result."""
        return self.ask("POST", "goog/cdp/execute", cmd=command, params=parameters)

    def open(self, url: str) -> None:
        """Navigate to `url` and wait until the page has loaded."""
        self.ask("POST", "url", url=url)

    def run(self, script: str, *arguments: Any) -> Any:
        """Run JavaScript in the page and return its result."""
        return self.ask("POST", "execute/sync", script=script, args=list(arguments))

    def text(self, selector: str = "body") -> str:
        """Return the visible text of the first matching element."""
        return str(self.run("return document.querySelector(arguments[0]).innerText", selector))

    def until(self, condition: Callable[[], Any], seconds: float = LIMIT) -> Any:
        """Poll `condition` and return its first truthy result."""
        return wait_until(condition, self.text, interval=0.2, limit=seconds)

    def press(self, *keys: str) -> None:
        """Press the keys in order on the focused element."""
        for key in keys:
            for kind in ("keyDown", "keyUp"):
                self.devtools("Input.dispatchKeyEvent", type=kind, key=key, code=key, **_CODES.get(key, {}))

    def tap(self, selector: str, across: float = 0.5) -> None:
        """Touch the first matching element with a finger, at a fraction of its width."""
        box = self.run(
            "const node = document.querySelector(arguments[0]); node.scrollIntoView({ block: 'center' });"
            "return node.getBoundingClientRect().toJSON()",
            selector,
        )
        point = {"x": box["x"] + across * box["width"], "y": box["y"] + box["height"] / 2}
        self.devtools("Input.dispatchTouchEvent", type="touchStart", touchPoints=[point])
        self.devtools("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])

    def is_on_screen(self, selector: str) -> bool:
        """Return whether the first matching element is shown, and lies wholly within the viewport."""
        script = (
            "const box = document.querySelector(arguments[0]).getBoundingClientRect();"
            "return box.height > 0 && box.top >= 0 && box.bottom <= innerHeight && box.right <= innerWidth"
        )
        return bool(self.run(script, selector))

    def look(self, width: int, height: int = 900, *, dark: bool = False, still: bool = True) -> None:
        """Set the viewport size, the color scheme and the reduced-motion preference."""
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

    def picture(self, path: Path, *, whole_page: bool = True) -> None:
        """Save a PNG screenshot of the whole page, or of the viewport."""
        found = self.devtools("Page.captureScreenshot", captureBeyondViewport=whole_page)
        path.write_bytes(base64.b64decode(found["data"]))

    def complaints(self) -> list[str]:
        """Return the console messages since the last call, such as errors and CSP violations."""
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
    with subprocess.Popen([find_chromedriver(), "--port=0"], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            said = next(line for line in process.stdout if "started successfully on port" in line)
            port = int(said.rstrip(".\n").rpartition(" ")[2])
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=LIMIT, trust_env=False) as driver:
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

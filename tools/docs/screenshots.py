"""Regenerate the manual's picture of the dashboard, from a fictional history so that it changes only with the page."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from interop.support.browser import open_browser
from swarmp2p.reporting.server import serve_dashboard
from tests.reporting.told_swarm import ToldSwarm

PICTURE = Path(__file__).parents[2] / "docs" / "dashboard.png"
SITES = ("North", "South", "East", "West")


def main() -> None:
    swarm = ToldSwarm(len(SITES), rounds=24)
    state = replace(
        swarm.board(),
        manifest=replace(swarm.manifest, name="Heart failure", purpose="An example with four fictional hospitals"),
        names={swarm.address(index): name for index, name in enumerate(SITES)},
        own=swarm.own(0) | {"connected": [f"0x{swarm.address(index).hex()}" for index in range(1, len(SITES))]},
        alone=0.81,
    )
    with patch("swarmp2p.reporting.view_model.time") as clock, serve_dashboard(state) as url, open_browser() as browser:
        clock.time.return_value = swarm.view(state.past).block_timestamp + 50
        browser.look(1280)
        browser.open(url)
        browser.until(lambda: browser.run("return document.querySelector('#curves svg')"))
        bottom = browser.run("return document.querySelector('#round').getBoundingClientRect().bottom")
        browser.look(1280, round(bottom) + 14)
        browser.picture(PICTURE, whole_page=False)


if __name__ == "__main__":
    main()

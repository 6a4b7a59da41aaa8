"""The dashboard in a real browser, with a live demo swarm and with synthetic histories.

Set `SWARMP2P_PICTURES=FOLDER` to save screenshots.
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from interop.support.browser import Browser, needs_chromium, open_browser
from swarmp2p import BlockingSwarmPeer
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.peer.devices.overview import DeviceInfo, summarize_devices
from swarmp2p.reporting.round_wait import RoundWait
from swarmp2p.reporting.server import serve_dashboard
from swarmp2p.reporting.state import DashboardState
from tests.long_runs import long_cases
from tests.peer.evaluation.made_up import cases
from tests.peer.hosting.test_create_and_join import member
from tests.reporting.test_site_results import board_with
from tests.reporting.told_swarm import ToldSwarm, merging

pytestmark = needs_chromium

ROUNDS = 7
KILLED_IN = 3
"""The round in which `swarmp2p demo --kill` kills a peer."""
EVIL = "<script>document.title='caught'</script><img src=x onerror=\"document.title='caught'\">"
SIZES = [(400, True), (1600, False), *long_cases([(400, False), (1600, True)])]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with open_browser() as opened:
        yield opened


@contextmanager
def command(*arguments: object) -> Iterator[subprocess.Popen[str]]:
    """Run a swarmp2p command until the context exits."""
    line = [sys.executable, "-m", "swarmp2p", *map(str, arguments)]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def suspend_peers(demo_output: str) -> Iterator[None]:
    """Suspend the demo's peer processes until the context exits."""
    peers = [int(pid) for pid in re.findall(r"started as process (\d+)", demo_output)]
    assert len(peers) == 4
    for pid in peers:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in peers:
            os.kill(pid, signal.SIGCONT)


def save_screenshot(browser: Browser, name: str) -> None:
    """Save a screenshot if SWARMP2P_PICTURES is set."""
    if folder := os.environ.get("SWARMP2P_PICTURES"):
        browser.picture(Path(folder) / f"{name}.png")


def rows(browser: Browser, selector: str) -> list[str]:
    """Return the visible text of each matching table row."""
    found: list[str] = browser.run(
        "return [...document.querySelectorAll(arguments[0])]"
        ".map((row) => (row.innerText ?? row.textContent).replace(/\\s+/g, ' ').trim())",
        selector,
    )
    return found


def test_dashboard_shows_a_killed_aggregator_and_the_recovery(browser: Browser, tmp_path: Path) -> None:
    folder = tmp_path / "demo"
    killed = ("--kill", "leader", "--at", "claim", "--hidden", 4096)  # With this model size, the others wait 15 s.
    with command("demo", "--rounds", ROUNDS, "--swarm-only", "--folder", folder, *killed) as demo:
        assert demo.stdout is not None
        said: list[str] = []
        while "has joined" not in "".join(said) or sum("started as process" in line for line in said) < 4:
            said.append(next(demo.stdout))
        reader = threading.Thread(target=said.extend, args=(demo.stdout,))  # Keeps the pipe from filling up.
        reader.start()
        options = ("--home", folder / "peer0", "--listen", "127.0.0.1:0", "--json")
        with ExitStack() as stack:
            with suspend_peers("".join(said)):  # Otherwise the kill could come before the page has loaded.
                dashboard = stack.enter_context(command("dashboard", folder / "swarm.toml", *options))
                assert dashboard.stdout is not None
                browser.look(1600)
                browser.open(json.loads(dashboard.stdout.readline())["url"])
                browser.until(lambda: "Round 1" in browser.text("#round"))
            browser.until(lambda: f"Round {ROUNDS}" in browser.text("#models-rows"))
            browser.until(lambda: "All planned rounds are complete." in browser.text("#ended"))
            counts = {
                row.split()[0]: int(row.removesuffix(f"of {ROUNDS}").split()[-1])
                for row in rows(browser, "#members-rows tr")
            }
            assert len(counts) == 4
            (victim,) = [member for member, merges in counts.items() if merges < ROUNDS]
            save_screenshot(browser, "killed")
            models = rows(browser, "#models-rows tr")
            by_round = {int(row.split()[1]): row for row in models if row.startswith("Round")}
            assert sorted(by_round) == list(range(1, ROUNDS + 1))
            assert "3 updates" in by_round[KILLED_IN + 1]
            assert victim not in by_round[KILLED_IN].partition(" updates ")[2], "others merged in its place"
            assert browser.complaints() == []
        reader.join()
        assert demo.wait() == 0, said


@pytest.fixture(scope="module")
def told() -> ToldSwarm:
    """A swarm with 23 merges, because a rollback takes one of its 24 rounds."""
    return ToldSwarm(5, 24, expels=15, idles=9, goes_back=13)


def test_page_names_the_member_for_which_a_round_waits(browser: Browser, told: ToldSwarm, tmp_path: Path) -> None:
    """A live swarm waits only for a moment for a member that is offline, which a browser can miss."""
    board = replace(told.board(), names={told.address(0): "north"})
    board.wait = RoundWait.read(tmp_path, tmp_path / "swarm.toml", told.manifest, board.view, board.names, None)
    with serve_dashboard(board) as url:
        browser.look(1600)
        browser.open(url)
        browser.until(lambda: "updates received" in browser.text("#round"))
        assert re.search(r"3 of 4 updates received.*Waiting for .*north", browser.text("#round"), re.S)
        assert sum("submitted" in row for row in rows(browser, "#members-rows tr") if "north" not in row) == 3


@pytest.mark.parametrize(("width", "dark"), SIZES)
def test_page_fits_the_viewport_and_escapes_member_names(
    browser: Browser, told: ToldSwarm, width: int, dark: bool
) -> None:
    names = {told.address(0): EVIL, told.address(1): "St. Mary's"}
    board = replace(told.board(), names=names, own=told.own(1), alone=0.8)
    with serve_dashboard(merging(board, 4)) as url:
        browser.look(width, dark=dark)
        browser.open(url)
        browser.until(lambda: EVIL in browser.text("#members-rows") and "Round 23" in browser.text("#models-rows"))
        assert browser.run("return document.documentElement.scrollWidth") <= width
        assert browser.run("return document.title").startswith(told.manifest.name)
        assert browser.run("return document.querySelectorAll('main script, main img').length") == 0
        browser.until(lambda: "better by" in browser.text("#figures"))
        assert "1.5 MB" in browser.text("#own")
        save_screenshot(browser, f"page-{width}-{'dark' if dark else 'light'}")
    assert [each for each in browser.complaints() if "ERR_" not in each] == []


def test_unreachable_members_warning_appears_above_the_metrics(browser: Browser, told: ToldSwarm) -> None:
    who, board = f"0x{told.address(0).hex()}", told.board()
    why = [f"Cannot reach any member: {who} (192.0.2.7:4001: {EVIL}).", "Open it, or `--announce` another one."]
    own = told.own(1) | {"connected": [], "unreached": why}
    board = replace(board, names={told.address(0): "St. Mary's"}, own=own)
    with serve_dashboard(board) as url:
        browser.look(1600)
        browser.open(url)
        browser.until(lambda: browser.text("#unreached"))
        said = f"Cannot reach any member: St. Mary's (192.0.2.7:4001: {EVIL})."
        assert browser.text("#unreached").splitlines() == [said, "Open it, or --announce another one."]
        top = "return document.querySelector(arguments[0]).getBoundingClientRect().top"
        assert browser.run(top, "#unreached") < browser.run(top, "#figures")
        save_screenshot(browser, "unreached")
        with board.writing():
            board.own = own | {"running": False}
        browser.until(lambda: "not running" in browser.text("#own"))
        assert browser.run("return document.querySelector('#unreached').hidden")
    assert [each for each in browser.complaints() if "ERR_" not in each] == []


def test_page_shows_which_light_devices_were_heard_and_clipped(browser: Browser, told: ToldSwarm) -> None:
    now = time.time()
    devices = [DeviceInfo(f"kiosk-{number}", True, "invited") for number in range(500)]
    devices[7] = DeviceInfo(EVIL, True, "active", now - 600, now, was_clipped=True, gateway="west")
    board = replace(told.board(), own=told.own(1) | {"devices": summarize_devices(devices, now)})
    with serve_dashboard(board) as url:
        browser.look(1600)
        browser.open(url)
        browser.until(lambda: "Heard" in browser.text("#devices"))
        text = browser.text("#devices")
        assert all(part in text for part in ("1 of 500", " min ago", f"Clipped\n{EVIL}", "489 more"))
        save_screenshot(browser, "devices")
    assert [each for each in browser.complaints() if "ERR_" not in each] == []


def test_improvement_is_relative_to_round_one_unless_a_local_baseline_exists(browser: Browser, told: ToldSwarm) -> None:
    said, board = [], told.board()
    for seen in (board, replace(board, own=told.own(1)), replace(board, own=told.own(1), alone=0.8)):
        with serve_dashboard(seen) as url:
            browser.open(url)
            browser.until(lambda: "er by" in browser.text("#figures"))
            said.append(browser.text("#figures dd.quiet:last-child"))
    assert said[0] == said[1]
    assert re.fullmatch(r"▲ better by [\d.]+ points since round 1", said[0])
    assert said[2].endswith("than your local model, on your data")


def test_learning_curves_are_keyboard_accessible(browser: Browser, told: ToldSwarm) -> None:
    with serve_dashboard(told.board()) as url:
        browser.look(1600)
        browser.open(url)
        browser.until(
            lambda: browser.run("return document.querySelector('#curves svg')") and "Round 23" in browser.text()
        )
        reached = []
        for _ in range(12):
            browser.press("Tab")
            reached.append(browser.run("return document.activeElement.dataset.key ?? document.activeElement.tagName"))
            if reached[-1] == "curves":
                break
        assert reached[-1] == "curves"
        browser.press("Home", "ArrowRight")
        text = browser.run("return document.activeElement.getAttribute('aria-valuetext')")
        assert re.match(r"Round 2: Swarm [\d.]+, 0x", text)
        assert browser.text("#curves .readout").startswith("Round 2")
        browser.press("Tab", "Enter")
        assert browser.run("return document.querySelector('#learning details').open")
        table = browser.until(lambda: rows(browser, "#curves-table tbody tr"))
        assert len(table) == len(told.board().past.lineage()) - 1, "the newest has no report"


def test_older_models_are_on_the_next_page(browser: Browser) -> None:
    with serve_dashboard(ToldSwarm(2, 12).board()) as url:
        browser.open(url)
        browser.until(lambda: "Round 12" in browser.text("#models-rows"))
        models = rows(browser, "#models-rows tr")
        browser.run("document.querySelector('#models-pages [data-key=older]').click()")
        browser.until(lambda: "Initial model" in browser.text("#models-rows"))
        models += rows(browser, "#models-rows tr")
    assert [int(row.split()[1]) for row in models if row.startswith("Round")] == list(range(12, 0, -1))


def test_local_curve_is_drawn_if_members_only_vote(browser: Browser) -> None:
    told = ToldSwarm(2, 9, stops=True, only_votes=True)
    metrics = {cid_text(told.model(round_), told.manifest.size): told.metric(round_, 0) for round_ in range(1, 10)}
    with serve_dashboard(replace(told.board(), own=told.own(0), own_metrics=metrics, balance=10**19)) as url:
        browser.look(1600)
        browser.open(url)
        browser.until(lambda: browser.run("return document.querySelector('#curves svg')"))
        assert "on your test data" in browser.text("#learning-note")
        assert "ETH" not in browser.text("#own")
        save_screenshot(browser, "votes")
    assert [each for each in browser.complaints() if "ERR_" not in each] == []


def test_page_reports_an_unreachable_chain_and_recovers(browser: Browser, told: ToldSwarm) -> None:
    board = DashboardState(told.manifest)
    with serve_dashboard(board) as url:
        browser.look(400)
        browser.open(url)
        browser.until(lambda: "Reading the swarm's history" in browser.text())
        assert "Members" not in browser.text()
        with board.writing():
            board.trouble = "No node answers."
        browser.until(lambda: "Cannot read the blockchain yet. No node answers." in browser.text())
        there = told.board()
        with board.writing():
            board.past, board.view, board.trouble = there.past, there.view, ""
        browser.until(
            lambda: (
                "Round 23" in browser.text("#models-rows")
                and browser.run("return !!document.querySelector('#curves svg')")
            )
        )
        assert browser.run("return document.querySelector('#curves svg').viewBox.baseVal.width") > 250
        assert "Cannot read the blockchain" not in browser.text()


def test_seven_tabs_load_despite_the_browser_connection_limit(browser: Browser, told: ToldSwarm) -> None:
    """A browser opens at most six connections to one server."""
    with serve_dashboard(told.board()) as url:
        first = browser.ask("GET", "window")
        tabs = [browser.ask("POST", "window/new", type="tab")["handle"] for _ in range(7)]
        for tab in tabs:
            browser.ask("POST", "window", handle=tab)
            browser.open(url)
            browser.until(lambda: browser.text("#live") == "live" and "Round 23" in browser.text("#models-rows"))
        for tab in tabs:
            browser.ask("POST", "window", handle=tab)
            browser.ask("DELETE", "window")
        browser.ask("POST", "window", handle=first)


def test_page_reconnects_after_a_proxy_returns_502(browser: Browser, told: ToldSwarm) -> None:
    asked = threading.Event()

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(502)
            if self.path == "/events":
                asked.set()

        def log_message(self, *_: object) -> None:
            pass

    with serve_dashboard(told.board()) as url:
        browser.open(url)
        browser.until(lambda: browser.text("#live") == "live")
    port = urlsplit(url).port or 0
    with ThreadingHTTPServer(("127.0.0.1", port), Proxy) as proxy:
        thread = threading.Thread(target=proxy.serve_forever)
        thread.start()
        asked.wait()
        proxy.shutdown()
        thread.join()
    assert "connection lost, retrying" in browser.text("#live")
    with serve_dashboard(told.board(), port=port):
        browser.until(lambda: browser.text("#live") == "live")
    browser.complaints()


def advance(board: DashboardState, swarm: ToldSwarm) -> None:
    """Show the events of a swarm that has gone further."""
    later = swarm.board()
    with board.writing():
        board.past, board.view = later.past, later.view


def shows_silence(browser: Browser) -> bool:
    """Return whether the page is in a neutral state, and says in plain sight how old it is."""
    is_neutral = (browser.text("#phase"), browser.text("#live")) == ("Unknown", "connection lost, retrying")
    return is_neutral and "This page is as of" in browser.text("#silent") and browser.is_on_screen("#silent")


def has_stopped_timers(browser: Browser) -> bool:
    """Return whether the times on the page stay the same when its clock jumps by a week, and its timers have fired."""
    script = """
        const read = () => ["round", "members", "figures"].map((id) => document.getElementById(id).innerText).join();
        const before = read(), now = Date.now;
        Date.now = () => now() + 7 * 86400e3;
        return new Promise((done) => setTimeout(() => { Date.now = now; done(read() === before); }, 1001));
    """
    return bool(browser.run(script))


@pytest.mark.parametrize("width", [390, *long_cases([1280])])
def test_first_screen_has_the_best_model_absent_members_and_a_stopped_peer(browser: Browser, width: int) -> None:
    told = ToldSwarm(3, 12)
    board = replace(told.board(), names={told.address(0): "north"}, own=told.own(1))
    with serve_dashboard(board) as url:
        browser.look(width, 780)
        browser.open(url)
        browser.until(lambda: browser.text("#live") == "live" and "2 of 3" in browser.text("#figures"))
        assert browser.text("#absent") == "Absent: north (not connected)."
        assert browser.text("#best") == f"Best model (round 12): {cid_text(told.model(12), told.manifest.size)}"
        browser.until(lambda: browser.is_on_screen("#absent") and browser.is_on_screen("#best"))
        save_screenshot(browser, f"absent-{width}")
        with board.writing():
            board.own = told.own(1) | {"running": False, "time": board.view.opened_at}
        browser.until(lambda: browser.text("#live") == "without your peer")
        assert re.match(r"Your peer is not running\..*swarmp2p run", browser.text("#peer"), re.S)
        assert browser.is_on_screen("#peer")
        save_screenshot(browser, f"peer-stopped-{width}")


def test_page_stops_with_its_server(browser: Browser, told: ToldSwarm) -> None:
    with serve_dashboard(merging(told.board(), 2)) as url:
        browser.look(1280)
        browser.open(url)
        browser.until(lambda: browser.text("#phase") == "Merging" and "to go, about" in browser.text("#figures"))
        browser.until(lambda: browser.run("return document.querySelector('#curves svg')"))
        browser.until(lambda: not has_stopped_timers(browser))
    browser.devtools("Network.enable")
    browser.devtools("Network.setBlockedURLs", urls=[f"{url}*"])  # The server's threads outlive it in this process.
    browser.run("scrollTo(0, 1000)")
    browser.until(lambda: shows_silence(browser) and "about" not in browser.text("#figures"))
    browser.until(lambda: has_stopped_timers(browser))
    browser.devtools("Network.setBlockedURLs", urls=[])
    browser.complaints()


def test_dashboard_follows_its_home_and_shows_what_has_stopped(browser: Browser, tmp_path: Path) -> None:
    home = tmp_path / "north"
    settings = {"members": 1, "rounds": None, "every": 3600, "metric": "loss"}

    def read_metrics() -> str:
        return httpx.get(f"{url}metrics", trust_env=False, timeout=600).text

    def shows_running(peer: BlockingSwarmPeer) -> bool:
        is_current = str(peer.status().head) in browser.text("#best") and "(round 1)" in browser.text("#best")
        return is_current and (browser.text("#live"), browser.text("#phase")) == ("live", "Pausing")

    with ExitStack() as stack:
        with BlockingSwarmPeer.create(**member(home) | settings) as peer:
            dashboard = stack.enter_context(command("dashboard", "--home", home, "--listen", "127.0.0.1:0", "--json"))
            assert dashboard.stdout is not None
            url = json.loads(dashboard.stdout.readline())["url"]
            browser.look(1280)
            browser.open(url)
            browser.until(lambda: shows_running(peer))
            assert "The members pause between rounds" in browser.text("#round")
            save_screenshot(browser, "pausing")

        browser.until(lambda: "This page is as of" in browser.text("#trouble"))  # The peer has hosted the chain.
        browser.until(lambda: "Your peer is not running" in browser.text("#peer"))
        assert browser.text("#phase") == "Unknown"
        assert "\nswarmp2p_peer_running 0" in read_metrics()
        save_screenshot(browser, "founder-stopped")

        with BlockingSwarmPeer.create(**member(home, size=5) | settings, experiment="wider") as peer:
            browser.until(lambda: shows_running(peer) and "wider" in browser.text("#experiment").lower())
            browser.until(lambda: str(peer.status().head)[-6:] in browser.text("#models-rows"))
            assert len(rows(browser, "#models-rows tr")) == 2
            browser.until(lambda: "The first reports arrive" in browser.text("#curves"))
            expected = ('experiment="wider"', "\nswarmp2p_peer_healthy 1", "\nswarmp2p_training_round 2")
            browser.until(lambda: all(text in read_metrics() for text in expected))

            dashboard.send_signal(signal.SIGSTOP)  # Its connections stay open, as those of a stalled tunnel do.
            try:
                browser.until(lambda: shows_silence(browser))
                save_screenshot(browser, "stalled")
            finally:
                dashboard.send_signal(signal.SIGCONT)
            browser.until(lambda: shows_running(peer) and not browser.text("#silent"))

            dashboard.kill()
            dashboard.wait()
            browser.until(lambda: shows_silence(browser))
            browser.until(lambda: has_stopped_timers(browser))
    browser.complaints()


@pytest.mark.long
def test_a_rendered_front_page_reports_a_stalled_server_and_recovers(browser: Browser, told: ToldSwarm) -> None:
    """The consortium's page is rendered by the server, and has only `refresh.js`."""
    answers, studies = threading.Event(), ["first"]

    def render() -> str:
        answers.wait()
        return (
            f'<script type="module" src="refresh.js"></script><p id="trouble" hidden></p><p id="content">{studies}</p>'
        )

    answers.set()
    with serve_dashboard(told.board(), front_page=render) as url:
        browser.open(url)
        answers.clear()
        try:
            browser.until(lambda: "This page is as of" in browser.text())
        finally:
            studies.append("second")
            answers.set()
        browser.until(lambda: browser.text() == "['first', 'second']")
    browser.complaints()


def test_keyboard_and_table_reach_every_round_while_rounds_advance(browser: Browser) -> None:
    board = ToldSwarm(2, 400).board()

    def wait_for_cursor(round_: int) -> None:
        browser.until(lambda: browser.text("#curves .readout").startswith(f"Round {round_}\n"))

    with serve_dashboard(board) as url:
        browser.look(1280)
        browser.open(url)
        browser.until(lambda: browser.run("return document.querySelector('#curves svg')"))
        browser.run("document.querySelector('#curves svg').focus()")
        browser.press("Home")
        for round_ in range(2, 8):
            browser.press("ArrowRight")
            wait_for_cursor(round_)
        advance(board, ToldSwarm(2, 401))
        browser.until(lambda: browser.run("return document.querySelector('#curves svg').ariaValueMax") == "400")
        wait_for_cursor(7)
        browser.press("ArrowLeft")
        wait_for_cursor(6)

        browser.press("Tab", "Enter")
        for newest in (400, 350):
            expected = [*range(newest, newest - 50, -1)]
            browser.until(lambda: [*map(int, rows(browser, "#curves-table tbody th"))] == expected)  # noqa: B023
            browser.run("document.querySelector('#curves-pages [data-key=older]').click()")
    browser.complaints()


def test_a_tap_and_a_scrolled_table_survive_the_next_round_on_a_phone(browser: Browser) -> None:
    swarm = ToldSwarm(4, 12, idles=6)
    board = board_with(*[cases(50, 60)] * 4, swarm=swarm)
    board.names = {**board.names, swarm.address(0): "The University Hospital of the Northern Provinces and Islands"}
    table = "document.querySelector('#sites .scroll')"
    with serve_dashboard(board) as url:
        browser.look(390, 780)
        browser.open(url)
        browser.until(lambda: browser.run(f"return {table} && document.querySelector('#curves svg')"))
        assert len(rows(browser, "#curves text.round")) >= 3
        assert browser.run("return document.querySelector('#curves .s0').getAttribute('d')").count("M") == 2, "a gap"
        assert (
            browser.run("return document.querySelector('#sites td:nth-child(2)').getBoundingClientRect().right") < 390
        )
        browser.tap("#curves svg")
        tapped = browser.until(lambda: browser.is_on_screen("#curves .readout") and browser.text("#curves .readout"))
        assert re.match(r"Round [56]\nSwarm\s+0\.\d+", tapped)
        save_screenshot(browser, "tapped")
        scrolled = browser.run(f"{table}.scrollLeft = 60; {table}.id = 'earlier'; return {table}.scrollLeft")
        assert scrolled == 60

        advance(board, ToldSwarm(4, 13, idles=6))
        browser.until(lambda: browser.run(f"return {table}.id") != "earlier")
        browser.until(lambda: browser.run("return document.querySelector('#curves svg').ariaValueMax") == "12")
        browser.until(lambda: browser.is_on_screen("#curves .readout"))
        assert browser.text("#curves .readout") == tapped
        assert browser.run(f"return {table}.scrollLeft") == scrolled
    browser.complaints()


def page_cpu_seconds(browser: Browser) -> float:
    """Return the CPU time of the page's main thread, which does not depend on what else the machine is doing."""
    metrics = browser.devtools("Performance.getMetrics")["metrics"]
    return float(next(metric["value"] for metric in metrics if metric["name"] == "ThreadTime"))


def test_page_stays_responsive_with_1000_rounds_and_100_members(browser: Browser) -> None:
    with serve_dashboard(ToldSwarm(100, 1000, expels=300, idles=400, goes_back=700).board()) as url:
        browser.look(1600)
        browser.open(url)
        browser.until(lambda: "Round 999" in browser.text("#models-rows") and "Select up to" in browser.text("#key"))
        browser.devtools("Performance.enable")
        before = page_cpu_seconds(browser)
        browser.run("document.querySelector('#key button').click()")
        assert 0 < page_cpu_seconds(browser) - before < 0.5, "CPU seconds until the curves are drawn again"
        assert browser.run("return document.querySelectorAll('*').length") < 4000
        assert browser.run("return document.querySelectorAll('#curves .curve').length") == 4, (
            "the swarm, one member, their labels"
        )
        save_screenshot(browser, "many")

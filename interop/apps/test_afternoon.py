"""The five-command workflow from `new` to `run`, followed by late joins, script changes and rollbacks.

Set `SWARMP2P_PICTURES=FOLDER` to save screenshots of the dashboard.
"""

import json
import os
import re
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.apps.afternoon_support import BEST
from interop.apps.afternoon_support import wheel as wheel
from interop.support.browser import Browser, needs_chromium, open_browser
from interop.support.cli_runner import Command, Site, edit, tickets_of
from interop.support.namespaces import Namespace, require_tools
from swarmp2p.common.ports import free_ports

KILLED = Path(__file__).parents[1] / "support" / "killed_at_each_step.py"
FIREWALL = "table inet firewall {{ chain incoming {{ type filter hook input priority 0; policy drop; {} }}; }}"
ALWAYS = "iif lo accept; ct state established accept;"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def two_hosts(stack: ExitStack, folder: Path, python: Path) -> tuple[Site, Site]:
    """Return a founder whose host has one open port, and a partner whose host has none."""
    require_tools()
    hosts = [stack.enter_context(Namespace()) for _ in range(2)]
    hosts[0].cable("eth0", hosts[1], "eth0")
    for number, (host, opened) in enumerate(zip(hosts, ("tcp dport 4001 accept;", ""), strict=True), 1):
        host(f"ip address add 10.77.0.{number}/24 dev eth0")
        host("nft -f -", FIREWALL.format(ALWAYS + opened))
    founder, partner = (Site(stack, folder / name, python, host.within) for name, host in zip("ab", hosts, strict=True))
    for site in (founder, partner):
        site.variables.pop("PYTHONPATH", None)
    return founder, partner


def have_one_model(*sites: Site) -> bool:
    first = (sites[0].folder / "first_model.safetensors").read_bytes()
    best = {(site.folder / "best_model.safetensors").read_bytes() for site in sites}
    return len(best) == 1 and first not in best


@pytest.mark.long
def test_five_commands_train_one_model_on_two_firewalled_hosts(stack: ExitStack, tmp_path: Path, wheel: Path) -> None:
    founder, partner = two_hosts(stack, tmp_path, wheel)
    founder("new", "heart", "--for", "sklearn")
    founder.cd("heart")
    assert "\n     20    0." in founder("simulate")
    opened = founder.start("open", "sued")
    accepted = partner("accept", *tickets_of(opened, "sued"), given="y\n")
    partner.cd("heart")
    ran = partner("run")
    opened.until(BEST)
    assert ran.count("included 2 metric 0.") == 20
    assert have_one_model(founder, partner)
    for numbers in (r"with them by phone: ([\d ]{24})", r"should see this key fingerprint: ([\d ]{24})"):
        assert opened.until(numbers)[1] in accepted
    assert "Traceback" not in opened.interrupt() + accepted + ran


def rerun_with_kills(site: Site, words: list[str], pattern: str, seen: list[str]) -> Command:
    """Rerun a command, killing it one step later each time, until it prints `pattern`. Append its ticket to `seen`."""
    steps = Path(site.variables["HOME"], f"{words[0]}.steps")
    while True:
        command = site.start("python", KILLED, steps, *words, given="y\n")
        if words[0] == "open" and not seen and (ticket := command.says(r"swarmp2p accept (\S+)\n")):
            seen.append(ticket[1])
        if command.says(pattern):
            return command
        assert command.process.wait() == -signal.SIGKILL, command.said


@pytest.mark.long
def test_each_command_resumes_after_a_kill_at_every_step(stack: ExitStack, tmp_path: Path, wheel: Path) -> None:
    founder, partner = two_hosts(stack, tmp_path, wheel)
    rerun_with_kills(
        founder, ["new", "heart", "--for", "numpy"], r"The directory \S*heart is not empty", []
    )  # The last kill comes after the folder is complete.
    founder.cd("heart")
    simulating = founder.start("simulate", "--members", "2", "--rounds", "100000")
    simulating.until(r"\n +2 ")
    simulating.kill()
    founder("simulate", "--members", "2", "--rounds", "2")
    assert not any((founder.folder / "me" / "scratch").iterdir()), "what the killed one has left is gone"
    seen = list[str]()
    with ThreadPoolExecutor(1) as beside:
        opening = beside.submit(rerun_with_kills, founder, ["open", "sued"], BEST, seen)
        while not seen:
            with pytest.raises(TimeoutError):
                opening.result(0.1)
        rerun_with_kills(partner, ["accept", *seen], "You are now a member|You have already joined", []).ends()
        partner.cd("heart")
        rerun_with_kills(partner, ["run"], BEST, []).ends()
        opening.result().interrupt()
    assert have_one_model(founder, partner)
    steps = {path.stem: path.read_text().splitlines() for path in tmp_path.glob("*/*.steps")}
    print({name: len(each) for name, each in steps.items()})
    assert min(len(steps["open"]), len(steps["accept"])) > 20
    assert all(any(step.startswith("sent ") for step in steps[name]) for name in ("open", "accept", "run"))


class Page:
    """A member's dashboard page."""

    def __init__(self, browser: Browser, site: Site) -> None:
        self._browser = browser
        self._url = site.start("dashboard", "--listen", "127.0.0.1:0").until(r"http://\S+")[0]

    def assert_notice_visible(self, name: str, *texts: str) -> None:
        """Assert that `texts` are visible without scrolling, on a phone and on a wide screen."""
        browser, pictures = self._browser, os.environ.get("SWARMP2P_PICTURES")
        shown = "!n.hidden && n.getBoundingClientRect().bottom < 900"
        top = f"return [...document.querySelectorAll('.notice')].filter(n => {shown}).map(n => n.innerText).join()"
        browser.open(self._url)
        for width in (400, 1600):
            browser.look(width)
            browser.until(lambda: all(text in browser.run(top) for text in texts))
            assert browser.run("return document.documentElement.scrollWidth") <= width
            if pictures:
                browser.picture(Path(pictures, f"{name}-{width}.png"))
        assert browser.complaints() == []


def new_folder(stack: ExitStack, folder: Path) -> tuple[Site, list[str]]:
    """Return a founder whose swarm trains until the test ends, and the options for its `open` command."""
    founder = Site(stack, folder / "founder")
    founder("new", "heart", "--for", "numpy")
    edit(founder.cd("heart") / "draft.toml", "max_rounds = 20", "max_rounds = 100000")
    edit(
        founder.folder / "program" / "train.py",
        "        callback.on_batch_end()",
        "        callback.on_batch_end()\n" + NAP,
    )
    return founder, ["--listen", f"127.0.0.1:{free_ports(1)[0]}"]


NAP = '        __import__("time").sleep(0.05)'
CHANGED = 'print("the second program")\nwith SwarmCallback'


@pytest.mark.long
def test_running_swarm_adopts_a_script_change_and_admits_a_late_partner(stack: ExitStack, tmp_path: Path) -> None:
    founder, listen = new_folder(stack, tmp_path)
    sued, late = Site(stack, tmp_path / "sued"), Site(stack, tmp_path / "late")
    opened = founder.start("open", "sued", *listen)
    (ticket,) = tickets_of(opened, "sued")
    assert "You can read the files in" in sued("accept", ticket, given="n\n", code=1)
    assert "A malicious training script can leak records" in (sued.cd("heart") / "REVIEW.md").read_text()
    assert "has approved" not in opened.said
    assert "Cannot run the swarm's training script without a sandbox" in sued("check", "--no-sandbox", code=1)
    assert "used with a different key" in late("accept", ticket, "--folder", "stolen", "--yes", code=1)
    sued("accept", "--yes")
    running = sued.start("run")
    running.until("included 2")

    edit(founder.folder / "program" / "train.py", "with SwarmCallback", CHANGED)
    assert "train.py is changed" in founder("check", code=1)
    assert "is waiting for approval from sued" in founder("vote", "program")
    running.until(r"Training script change 1 is waiting for your approval \(signed by founder")
    assert "A change to the training script is also waiting" in sued("vote", "list")
    assert '+print("the second program")' in sued("accept", given="n\n", code=1)
    assert "the second program" not in running.said + opened.said
    sued("accept", given="y\n")
    for node in (opened, running):
        node.until(r"(?s)the second program.*Switched to the new training script \(change 1\).*included 2")
    assert CHANGED in (sued.folder / "program" / "train.py").read_text()

    joining = late.start("accept", founder.start("invite", "--ticket", "late").until(r"accept (\S+)\n")[1], "--yes")
    joining.until("Waiting for existing members to sign your invitation")
    announced = running.until(
        r"An invitation is waiting for your signature: .* late \(0x.*signed by founder\.\n.*vote sign (\S+)`"
    )
    assert sued("vote", "list", "--wait", "600").partition(":")[0] == announced[1]
    sued("vote", "sign", announced[1])
    joining.ends()
    late.cd("heart")
    late.start("run").until(r"(?s)the second program.*included 3")
    assert re.search(
        r"ok +port .*connected to this port", founder("check")
    )  # The number of incoming connections varies, because either side may dial first.

    for site in (founder, sued):
        site("vote", "stop")
    running.ends()
    sued("report")
    page = (sued.folder / "report/report.html").read_text()
    assert re.search(
        r"change 1: train.py is changed.* signed by founder.* began training with the changed script in round \d", page
    )
    assert re.search(r"late joined in round \d", page)


@pytest.mark.long
def test_rollback_restores_the_initial_model_from_the_project_folder(stack: ExitStack, tmp_path: Path) -> None:
    founder, listen = new_folder(stack, tmp_path)
    sued, opened = Site(stack, tmp_path / "sued"), founder.start("open", "sued", *listen)
    (ticket,) = tickets_of(opened, "sued")
    sued("accept", ticket, "--decline")
    opened.until("sued declined to join")
    sued("accept", ticket, "--yes", "--share-results", "numbers")
    sued.cd("heart")
    running = sued.start("run")
    running.until(r"(?s)without sample counts.*(included 2.*){4}")
    running.interrupt()  # Only the folder has the first model now, and no node has been asked to keep it.
    founder("vote", "rollback", "0", "--out", "../../back.json")
    sued("vote", "sign", "../../back.json")
    assert "Executed the vote: roll back to the initial model" in sued("vote", "send", "../../back.json")
    sued.start("run").until(r"(?s)without sample counts.*included 2")
    merged = [each for each in json.loads(sued("rounds", "--json"))["rounds"] if each["model"]]
    assert [each["trained_from"] for each in merged].count(0) == 2


@pytest.mark.long
def test_script_that_crashes_every_node_can_be_replaced_by_vote(stack: ExitStack, tmp_path: Path) -> None:
    founder, listen = new_folder(stack, tmp_path)
    fault = '        assert callback.progress * 100000 < 1, "a fault in the second round"\n'
    edit(founder.folder / "program" / "train.py", NAP, fault + NAP)
    sued, opened = Site(stack, tmp_path / "sued"), founder.start("open", "sued", *listen)
    sued("accept", *tickets_of(opened, "sued"), "--yes")
    sued.cd("heart")
    running = sued.start("run")
    report = "[script] The training script raised AssertionError: a fault in the second round."
    assert f"This happened 3 times in a row.\n{report}" in opened.ends(1)
    running.kill()  # it may be waiting for the founder's chain
    edit(founder.folder / "program" / "train.py", fault, "")
    proposing = founder.start("vote", "program")
    proposing.until("will wait until enough members have signed")
    assert "Switched to the new training script (change 1)" in sued("accept", "--yes")
    assert "Switched to the new training script (change 1)" in proposing.ends()
    nodes = [site.start("run") for site in (founder, sued)]
    for node in nodes:
        assert "a fault" not in node.until(r"(?s).*(included 2.*){3}")[0]


@needs_chromium
@pytest.mark.long
def test_dashboard_shows_what_each_setup_step_is_waiting_for(stack: ExitStack, tmp_path: Path) -> None:
    founder, listen = new_folder(stack, tmp_path)
    sued, nord = Site(stack, tmp_path / "sued"), Site(stack, tmp_path / "nord")
    browser, opened = stack.enter_context(open_browser()), founder.start("open", "sued", "nord", *listen)
    tickets = tickets_of(opened, "sued", "nord")
    founders = Page(browser, founder)
    founders.assert_notice_visible("1-not-come", "Waiting for sued and nord", "swarmp2p accept", listen[1])
    opened.interrupt()
    founders.assert_notice_visible("2-stopped", "This member is not running", "swarmp2p open")

    with socket.socket() as closed:
        closed.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        closed.bind(("127.0.0.1", int(listen[1].partition(":")[2])))
        accepting = sued.start("accept", tickets[0], "--yes")
        accepting.until("Could not reach the inviter")
        sued.cd("heart")
        sueds = Page(browser, sued)
        sueds.assert_notice_visible("3-unreached", f"Could not reach the inviter at {listen[1]}", "firewall")
    opened = founder.start("open")
    sueds.assert_notice_visible("4-agreed", "approved the new swarm. Waiting for nord", "Leave this command running")
    nord("accept", tickets[1], code=1)
    founders.assert_notice_visible("5-not-agreed", "Waiting for nord to check their data", "running until it reports")

    accepting.interrupt()
    later = nord.start("accept", tickets[1], "--yes")
    founders.assert_notice_visible("6-not-agreed-to-the-founders", "Waiting for sued")
    accepting = sued.start("accept")
    later.ends()
    accepting.ends()
    nord.cd("heart")
    sueds.assert_notice_visible("7-joined", "the other members are waiting for you", "swarmp2p run")
    sued.start("run", "--no-sandbox")
    founders.assert_notice_visible("8-round-waits", "Round 1 is waiting for nord", "swarmp2p run")
    nord.start("run").until("included 3")

    edit(founder.folder / "program" / "train.py", "with SwarmCallback", CHANGED)
    founder("vote", "program")
    founders.assert_notice_visible(
        "9-proposed", "Training script change 1 is waiting for approval from nord and sued", "swarmp2p accept"
    )
    nord("accept", "--yes")
    sueds.assert_notice_visible(
        "10-changed", "this node uses the previous script", "swarmp2p accept", "is running without a sandbox"
    )

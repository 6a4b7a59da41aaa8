"""Archive an app's homes, a fleet, or a consortium with validators, that the code of a commit stopped during training.

python -m interop.released.make_hosted KIND COMMIT, where KIND is a directory that README.md lists.
"""

import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from safetensors.numpy import save_file

from interop.released import app
from interop.released.make_studies import write_archive
from interop.support import mean_learner
from interop.support.cli_runner import Command, Site, edit, use_code
from interop.support.study_sites import Consortium, Hospital
from interop.support.validator_sites import ALL_VALIDATE, NAMES
from swarmp2p import load_weights
from tools.revisions import checkout

ROUNDS = 6
DAYS = 3650
"""The lifetime of tickets, memberships and the idle swarm. A test cannot shift the clock of a validator."""
ABANDON_AFTER = f"timing.abandon_after = {DAYS * 86_400}"
FLEET = ("founder", "press", "lathe", "spare")
FLEET_DRAFT = f"""\
name = "machines"
purpose = "To resume a fleet."
model.file = "genesis.safetensors"
rounds.sync_interval = 1
rounds.max_rounds = {ROUNDS}
timing.interval = 1
{ABANDON_AFTER}
"""
PACE = "timing.every = 1\ntiming.grace = 60\ntiming.offline_grace = 30\ntiming.collect_timeout = 600\n"
SEATS = ("--validators", "--seat", "press", "--seat", "spare")
OPEN_PORTS = NAMES[:2]
APP_MEMBERS = NAMES[:3]
DEFAULT_APP = str(Path(__file__).with_name("default_app.py"))


def start_fleet(founder: Hospital, *options: str) -> Command:
    listen = ["--listen", founder.address] if founder.address else []
    return founder.start("fleet", *FLEET[1:], *listen, "--days", DAYS, "--ticket-days", DAYS, *options)


def start_relay(consortium: Consortium) -> str:
    """Start a relay on a host of its own, and return its string. The founder then listens only behind its firewall."""
    consortium.sites[0].address = ""
    relay = consortium.add_site("relay", open_port=True)
    relay.variables |= consortium.sites[0].variables
    return relay.start("relay", "--home", "home", "--listen", relay.address).until(r"(?m)^(\S{40,})\n")[1]


def start_device(device: Hospital, pause_in_interval: int = 0, *options: str) -> Command:
    """Start a device that, in the given training interval, waits for the file `continue` next to its folder."""
    device.variables |= {
        "DATUM": str(10 + FLEET.index(device.name)),
        "WAIT_IN": str(pause_in_interval),
        "WAIT_FOR": "../continue",
    }
    return device.start(
        "run", "mean_learner:MeanLearner", "--ticket", "device.ticket", "--home", "home", "--export", "best.safetensors",
        *options,
    )  # fmt: skip


def start_site(site: Hospital) -> Command:
    """Start `serve` at west, and `run` at the other sites."""
    return site.start("serve" if site.name == "west" else "run", *(["--listen", site.address] if site.address else []))


def start_founding_app(founder: Hospital, *options: str, script: str = app.__file__) -> Command:
    return founder.start("python", "-P", script, "--listen", founder.address, "--invite", *APP_MEMBERS[1:], *options)


def start_joining_app(member: Hospital, founding_app: Command, *options: str, script: str = app.__file__) -> Command:
    ticket = founding_app.until(rf"ticket {member.name} (\S+)\n")[1]
    return member.start("python", "-P", script, "--ticket", ticket, *options)


def start_apps(sites: Sequence[Hospital], *options: str, script: str = app.__file__) -> list[Command]:
    founder, *members = sites
    founding_app = start_founding_app(founder, *options, script=script)
    return [founding_app, *(start_joining_app(member, founding_app, *options, script=script) for member in members)]


def save_status(site: Site, disks: Path, *arguments: str) -> None:
    status = site("status", *arguments, "--json")
    assert 0 < json.loads(status)["merged_rounds"] < ROUNDS - 1
    (disks / "status.json").write_text(status)


def train_apps(stack: ExitStack, disks: Path, code: Path, *, experiment: str | None = None) -> list[str]:
    """Stop three apps during training. With an `experiment`, they first train the default one to its end."""
    consortium = Consortium(stack, disks, APP_MEMBERS, namespaces=True)
    sites = consortium.sites
    for site in sites:
        use_code(site, code)
    options = []
    if experiment:
        options = ["--experiment", experiment]
        (disks / "continue").touch()
        for command in start_apps(sites):
            command.ends()
        (disks / "continue").unlink()
    north, south, east = start_apps(sites, *options)
    for command in (north, south, east):
        command.until("best 2")
    homes = [site.folder / app.HOME for site in sites]
    consortium.wait(lambda: all(load_weights(home, "latest")["rounds"] == app.ARCHIVED_ROUNDS for home in homes))
    save_status(sites[0], disks, f"{app.HOME}/swarm.toml")
    east.kill()
    south.interrupt()
    north.interrupt()
    return [*APP_MEMBERS]


def train_continued_apps(stack: ExitStack, disks: Path, code: Path) -> list[str]:
    """Stop three apps with the method `auto` in their second contract, and record how the release finishes them."""
    consortium = Consortium(stack, disks, APP_MEMBERS, namespaces=True)
    sites = consortium.sites
    for site in sites:
        use_code(site, code)
    for command in start_apps(sites, "--auto", "--rounds", str(app.AUTO_FIRST_ROUNDS)):
        command.ends()
    north, south, east = start_apps(sites, "--auto")
    for command in (north, south, east):
        command.until("(?m)^waiting$")
    homes = [site.folder / app.HOME for site in sites]
    consortium.wait(lambda: all(load_weights(home, "latest")["rounds"] == app.AUTO_ARCHIVED_ROUNDS for home in homes))
    assert (homes[0] / "experiments/default.1").is_dir(), "The swarm has continued in its first contract."
    save_status(sites[0], disks, f"{app.HOME}/swarm.toml")
    east.kill()
    south.interrupt()
    north.interrupt()

    copies = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (copies / "continue").touch()
    for site in sites:
        site.folder = shutil.copytree(site.folder, copies / site.name, symlinks=True)
    for command in start_apps(sites, "--auto"):
        command.ends()
    save_file(load_weights(sites[0].folder / app.HOME, "latest", framework="numpy"), disks / "finished.safetensors")
    return [*APP_MEMBERS, "finished.safetensors"]


def train_default_apps(stack: ExitStack, disks: Path, code: Path, *, api: str) -> list[str]:
    """Stop three apps that pass neither a method nor a metric, after two rounds of training."""
    sites = Consortium(stack, disks, APP_MEMBERS, namespaces=True).sites
    for site in sites:
        use_code(site, code)
    north, south, east = start_apps(sites, "--api", api, "--pause-after", "2", script=DEFAULT_APP)
    for command in (north, south, east):
        command.until("(?m)^waiting$")
    save_status(sites[0], disks, f"{app.HOME}/swarm.toml")
    east.kill()
    south.interrupt()
    north.interrupt()
    return [*APP_MEMBERS]


def found_fleet(
    stack: ExitStack, disks: Path, code: Path, draft: str, *options: str, relayed: bool = False
) -> tuple[Command, list[Hospital]]:
    """Start the founder's node, and give each device its learner and ticket. Return that node and all sites."""
    consortium = Consortium(stack, disks, FLEET, namespaces=True)
    founder, *devices = sites = [*consortium.sites]
    for site in sites:
        use_code(site, code)
    if relayed:
        options += ("--relay", start_relay(consortium))
    (founder.folder / "draft.toml").write_text(draft)
    save_file(mean_learner.genesis(), founder.folder / "genesis.safetensors")
    node = start_fleet(founder, *options)
    node.until("are in tickets/")
    for device in devices:
        shutil.copy(mean_learner.__file__, device.folder)
        shutil.copy(founder.folder / "tickets" / f"{device.name}.ticket", device.folder / "device.ticket")
    return node, sites


def train_fleet(stack: ExitStack, disks: Path, code: Path, *, paced: bool = False, relayed: bool = False) -> list[str]:
    node, (founder, *devices) = found_fleet(
        stack, disks, code, FLEET_DRAFT + PACE * paced, *SEATS * paced, relayed=relayed
    )
    press = start_device(devices[0])
    lathe = start_device(devices[1], pause_in_interval=3)
    for command in (node, press, lathe):
        command.until("round number 2 ")
    if paced:
        founder("fleet", "--extend", DAYS + 1)
    save_status(founder, disks)
    lathe.kill()
    press.interrupt()
    node.interrupt()
    return [*FLEET, "relay"] if relayed else [*FLEET]


def train_moved_fleet(stack: ExitStack, disks: Path, code: Path) -> list[str]:
    """Stop a relayed fleet that has raised its rounds, finished them, and moved to validators."""
    short_draft = FLEET_DRAFT.replace(f"max_rounds = {ROUNDS}", "max_rounds = 1")
    node, (founder, *devices) = found_fleet(stack, disks, code, short_draft, relayed=True)
    node.interrupt()
    edit(founder.folder / "draft.toml", "max_rounds = 1", "max_rounds = 2")
    node = start_fleet(founder)
    for run in [*map(start_device, devices[:2])]:
        run.ends()
    node.until("Saved the best model")
    node.interrupt()
    (founder.folder / "draft.toml").write_text(FLEET_DRAFT)
    node = start_fleet(founder, "--experiment", "production", "--validators", "--start-from", "default")
    press = start_device(devices[0], 0, "--allow-validator")
    lathe = start_device(devices[1], pause_in_interval=3)
    for command in (node, press, lathe):
        command.until("round number 2 ")
    save_status(founder, disks)
    lathe.kill()
    press.interrupt()
    node.interrupt()
    return [*FLEET, "relay"]


def train_fleet_with_orders(stack: ExitStack, disks: Path, code: Path) -> list[str]:
    """Stop a fleet without an end, and then give one order of each kind, which therefore reaches no device."""
    draft = FLEET_DRAFT.replace(f"max_rounds = {ROUNDS}", 'max_rounds = "unlimited"') + PACE + "members.initial = 3\n"
    node, (founder, *devices) = found_fleet(stack, disks, code, draft)
    press, lathe, spare = (start_device(device, pause_in_interval=3) for device in devices)
    for command in (node, press, lathe, spare):
        command.until("round number 2 ")
    save_status(founder, disks)
    lathe.kill()
    for command in (press, spare, node):
        command.interrupt()
    orders = ("--revoke", "spare", "--extend", DAYS + 1, "--stop")
    assert "The order is stored" in founder("fleet", *orders, code=1)
    return [*FLEET]


def train_consortium(stack: ExitStack, disks: Path, code: Path) -> list[str]:
    def prepare(founder: Hospital) -> None:
        edit(founder.folder / "draft.toml", "timing.interval", f"{ABANDON_AFTER}\ntiming.interval")

    consortium = Consortium(stack, disks, NAMES, OPEN_PORTS, namespaces=True)
    for site in consortium.sites:
        use_code(site, code)
    north = consortium.found(rounds=ROUNDS, prepare=prepare, options=["--validators", "--days", str(DAYS)])
    south, east, west = map(start_site, consortium.sites[1:])
    north.until(ALL_VALIDATE)
    east.until("round number 2 ")
    east.kill()
    save_status(consortium.sites[0], disks)
    west.process.terminate()
    west.ends()
    south.interrupt()
    north.interrupt()
    return [f"{name}/heart" for name in NAMES]


def main(kind: str, commit: str) -> None:
    trainers: dict[str, Callable[[ExitStack, Path, Path], list[str]]] = {
        "apps": train_apps,
        "apps_with_experiments": partial(train_apps, experiment="second"),
        "continued_apps": train_continued_apps,
        "learner_apps": partial(train_default_apps, api="learner"),
        "callback_apps": partial(train_default_apps, api="callback"),
        "wide_apps": partial(train_default_apps, api="wide"),
        "fleets": train_fleet,
        "relayed_fleets": partial(train_fleet, relayed=True),
        "paced_fleets": partial(train_fleet, paced=True),
        "fleets_with_orders": train_fleet_with_orders,
        "moved_fleets": train_moved_fleet,
        "consortia": train_consortium,
    }
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The nodes of a background job would ignore Ctrl-C.
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code:
        disks = Path(temporary)
        with ExitStack() as stack:
            names = trainers[kind](stack, disks, code)
        write_archive(Path(__file__).parent / kind / f"{commit}.tar.xz", disks, [*names, "status.json"], code)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Archive a fleet, or a consortium with validators, that the code of a commit stopped during training.

python -m interop.released.make_hosted fleets|paced_fleets|consortia COMMIT
"""

import json
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from safetensors.numpy import save_file

from interop.released.make_studies import write_archive
from interop.support import mean_learner
from interop.support.cli_runner import Command, Site, edit, use_code
from interop.support.study_sites import Consortium, Hospital
from interop.support.validator_sites import ALL_VALIDATE, NAMES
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


def start_fleet(founder: Hospital, *options: str) -> Command:
    return founder.start(
        "fleet", *FLEET[1:], "--listen", founder.address, "--days", DAYS, "--ticket-days", DAYS, *options
    )


def start_device(device: Hospital, pause_in_interval: int = 0) -> Command:
    """Start a device that, in the given training interval, waits for the file `continue` next to its folder."""
    device.variables |= {
        "DATUM": str(10 + FLEET.index(device.name)),
        "WAIT_IN": str(pause_in_interval),
        "WAIT_FOR": "../continue",
    }
    return device.start(
        "run", "mean_learner:MeanLearner", "--ticket", "device.ticket", "--home", "home", "--export", "best.safetensors"
    )


def start_site(site: Hospital) -> Command:
    """Start `serve` at west, and `run` at the other sites."""
    return site.start("serve" if site.name == "west" else "run", *(["--listen", site.address] if site.address else []))


def save_status(site: Site, disks: Path) -> None:
    status = site("status", "--json")
    assert 0 < json.loads(status)["merged_rounds"] < ROUNDS - 1
    (disks / "status.json").write_text(status)


def train_fleet(stack: ExitStack, disks: Path, code: Path, *, paced: bool = False) -> list[str]:
    founder, *devices = sites = Consortium(stack, disks, FLEET, namespaces=True).sites
    for site in sites:
        use_code(site, code)
    (founder.folder / "draft.toml").write_text(FLEET_DRAFT + PACE * paced)
    save_file(mean_learner.genesis(), founder.folder / "genesis.safetensors")
    node = start_fleet(founder, *SEATS * paced)
    node.until("are in tickets/")
    for device in devices:
        shutil.copy(mean_learner.__file__, device.folder)
        shutil.copy(founder.folder / "tickets" / f"{device.name}.ticket", device.folder / "device.ticket")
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
    train = {"fleets": train_fleet, "paced_fleets": partial(train_fleet, paced=True), "consortia": train_consortium}[
        kind
    ]
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The nodes of a background job would ignore Ctrl-C.
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code:
        disks = Path(temporary)
        with ExitStack() as stack:
            names = train(stack, disks, code)
        for cache in [*disks.rglob("__pycache__")]:
            shutil.rmtree(cache)
        write_archive(Path(__file__).parent / kind / f"{commit}.tar.xz", disks, [*names, "status.json"], code)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A swarm from `open --validators` on loopback, and the things that happen to its sites over the years."""

import json
import re
import shutil
from contextlib import chdir

import trio
from click.testing import CliRunner

from interop.support.cli_runner import edit, run_in_process
from interop.support.programs import ROOT
from interop.support.study_sites import Consortium
from swarmp2p.cli import cli
from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.validator.health import read_chain_health

TIMEOUT = 300
BLOCK_TIMEOUT = 30
_GATE = """
import itertools, pathlib, time

def wait_for_permit(batches=itertools.count(), data=pathlib.Path("data")):
    seen = {*data.glob("hold-*")} if next(batches) % 20 == 19 else None
    while seen and seen == {*data.glob("hold-*")} and not (data / "fail").exists():
        time.sleep(0.5)
    assert not (data / "fail").exists(), "the data are gone"

"""


def listed_backup_patterns():
    """Return the paths in the manual's table of what to back up."""
    section = (ROOT / "docs/guides/operations/run-a-node.md").read_text().split("## Back up and restore")[1]
    cells = re.findall(r"(?m)^\| (.*?) \|", section.split("\n### ")[0])
    return [path.rstrip("/") for cell in cells for path in re.findall("`(.*?)`", cell)]


def health_of(site):
    return read_chain_health(site.folder / "me")


def invoke(site, *words):
    """Run a short command in this process, which saves the start of an interpreter."""
    with chdir(site.folder):
        return CliRunner().invoke(cli, words, "y\n", site.variables)


def check_validator(site):
    """Return whether `swarmp2p check` passes the site's validator, and what it says about it."""
    output = invoke(site, "check", "--json").output
    result = json.loads(re.search(r'\{"what": "validator".*', output)[0])
    return not result["mends"], " ".join([result["said"], *result["mends"]])


def gets_block(site):
    """Send a transaction through a site's node, and return whether it is mined."""

    async def send():
        async with RpcClient([health_of(site).url]) as rpc:
            sender = TransactionSender(rpc, Key.generate().secret, load_compiled_contract())
            with trio.move_on_after(BLOCK_TIMEOUT):
                return await sender.send("probe", bytes(20), b"", gas=21_000)

    return trio.run(send) is not None


class OperatedSwarm(Consortium):
    """Sites that train under `swarmp2p run`. To save CPU time, each round needs `permit_round`, until `speed_up`."""

    def __init__(self, stack, folder, names, rounds=1000):
        def prepare(site):
            edit(site.folder / "draft.toml", "timing.interval = 10", "timing.interval = 120\ntiming.grace = 10")
            # Sites are stopped at any moment, and under masks a round could then wait for a suspended one.
            edit(site.folder / "draft.toml", "timing.interval", 'merge.codec = "plain"\ntiming.interval')
            edit(site.folder / "program/train.py", "import numpy", f"{_GATE}import numpy")
            edit(
                site.folder / "program/train.py",
                "callback.on_batch_end()",
                "wait_for_permit(); callback.on_batch_end()",
            )

        super().__init__(stack, folder, names, names, namespaces=False)
        self.sites[0].service = self.found(rounds=rounds, prepare=prepare, options=["--validators"])
        self._permits = 0
        self.permit_round()
        for site in self.sites[1:]:
            self.run(site)
        self.settle()

    @property
    def running(self):
        return [site for site in self.sites if site.service]

    def run(self, site):
        site.service = site.start("run", "--listen", site.address)

    def stop(self, *sites):
        for site in (site for site in sites if site.service):
            site.kill_service()
            site.service = None

    def permit_round(self):
        self._permits += 1
        for site in self.sites:
            (site.folder / f"data/hold-{self._permits}").touch()

    def speed_up(self):
        for path in [path for site in self.sites for path in site.folder.glob("data/hold-*")]:
            path.unlink()

    def settle(self):
        """Wait until the running sites' peers have started, and each site sees exactly the running validators vote."""
        members = {site.store.site.id for site in self.sites}
        running = {site.store.site.id for site in self.running}

        def is_settled(site):
            if not (health := health_of(site)) or "started" not in site.service.said:
                return False
            validators = {*health.validators}
            has_seats = validators <= members and len(validators) == (len(members) if len(members) >= 4 else 1)
            return has_seats and {*health.voting} == validators & running

        self.wait(lambda: all(map(is_settled, self.running)), TIMEOUT)

    def move_folder(self, site):
        if site.service:
            site.service.interrupt()
        old = site.folder.rename(site.folder.with_name("old disk"))
        shutil.copytree(old, site.folder, symlinks=True)
        shutil.rmtree(old)
        self.run(site)

    def change_address(self, site):
        self.stop(site)
        site.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.run(site)

    def restore(self, site):
        """Lose a machine, and restore exactly the files that the manual lists."""
        self.stop(site)
        lost = site.folder.rename(site.folder.with_name("lost"))
        (site.folder / "me").mkdir(parents=True, mode=0o700)
        for path in (path for pattern in listed_backup_patterns() for path in lost.glob(pattern)):
            (shutil.copytree if path.is_dir() else shutil.copy2)(path, site.folder / path.relative_to(lost))
        shutil.rmtree(lost)
        self.run(site)

    def leave(self, site):
        assert "has given up its seat" in site("leave", "swarm.toml")
        site.service.ends(1)
        self.sites.remove(site)

    def remove_from_roster(self, site):
        store = self.running[0].store
        name = f"roster-{store.roster.number + 1}"
        run_in_process(self.running[0].folder, "study", "remove-site", site.store.site.id)
        for voter in self.running[: store.roster_quorum]:
            result = invoke(voter, "study", "approve", name)
            assert result.exit_code == 0, (result.output, result.exception)

    def join(self, name):
        inviter, *voters = self.running
        read = {voter: len(voter.service.said) for voter in voters}

        def new_invitations(voter):
            return re.findall(r"vote sign (invite-\w+)", voter.service.said[read[voter] :])[-1:]

        site = self.add_site(name, open_port=True)
        ticket = re.search(r"swarmp2p accept (\S+)", inviter("invite", "--ticket", name))[1]
        accepting = site.start("accept", ticket, "--listen", site.address, given="y\n")
        for voter in voters:
            self.wait(lambda voter=voter: accepting.process.poll() is not None or new_invitations(voter), TIMEOUT)
            for invitation in new_invitations(voter):  # The last signatures may no longer be needed.
                invoke(voter, "vote", "sign", invitation)
        accepting.ends()
        (site.cd("heart") / "data/hold-0").touch()
        self.run(site)

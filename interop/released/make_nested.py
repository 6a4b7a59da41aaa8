"""Archive a nested swarm that the code of a commit stopped during training.

python -m interop.released.make_nested COMMIT
"""

import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from safetensors.numpy import save_file

from interop.released.make_hosted import ABANDON_AFTER, DAYS
from interop.released.make_studies import write_archive
from interop.support import mean_learner
from interop.support.cli_runner import Command, Site, use_code
from interop.support.namespaces import Namespace, require_tools
from tools.revisions import checkout

INNER_SWARM_BY_MEMBER = {"ann": "north", "bob": "north", "cy": "south"}
OUTER_ROUNDS = 4
DRAFT = """\
name = "{name}"
purpose = "To resume a nested swarm."
chain.rpc = ["http://127.0.0.1:8545"]
model.file = "genesis.safetensors"
members = {{ founders = ["{founder}"], initial = {members} }}
rounds = {{ max_rounds = {rounds}, sync_interval = 1 }}
timing.interval = 1
timing.grace = 120
local.linger = 5.0
"""


def start_chain(stack: ExitStack, disks: Path, code: Path) -> tuple[Site, Command]:
    """Return the terminal in which all members work, on a host of its own, and the chain that it has started."""
    require_tools()
    site = Site(stack, disks / "nested", within=stack.enter_context(Namespace()).within)
    use_code(site, code)
    chain = site.start("chain", "--home", "chain", "--port", 8545)
    chain.until("127.0.0.1:8545")
    return site, chain


def start_members(site: Site, pause_in_interval: int = 0) -> list[Command]:
    """Start each member, which hangs in the given training interval."""
    commands = []
    for datum, (member, swarm) in enumerate(INNER_SWARM_BY_MEMBER.items(), 10):
        site.variables |= {"DATUM": str(datum), "WAIT_IN": str(pause_in_interval), "WAIT_FOR": "continue"}
        inner = f"{swarm}.toml", "mean_learner:MeanLearner", "--home", member, "--invitation", f"{member}.json"
        outer = "--outer", "world.toml", "--outer-invitation", f"{swarm}.json", "--outer-timeout", 10
        commands.append(site.start("run", *inner, *outer, "--export", f"{member}.safetensors"))
    return commands


def found_swarms(site: Site) -> None:
    shutil.copy(mean_learner.__file__, site.folder)
    save_file(mean_learner.genesis(), site.folder / "genesis.safetensors")
    addresses = {}
    for home in ("world", *INNER_SWARM_BY_MEMBER):
        site("key", "new", "--home", home)
        addresses[home] = site("key", "show", "--address", "--home", home).strip()

    def found(name: str, founder: str, members: int, rounds: int) -> None:
        draft = DRAFT.format(name=name, founder=addresses[founder], members=members, rounds=rounds)
        (site.folder / f"{name}.draft.toml").write_text(f"{draft}{ABANDON_AFTER}\n")
        site("found", f"{name}.draft.toml", "--home", founder, "--out", f"{name}.toml")

    def invite(swarm: str, founder: str, name: str, address: str) -> None:
        terms = "--max-weight", 2000, "--days", DAYS
        site("invite", f"{swarm}.toml", address, *terms, "--home", founder, "--out", f"{name}.json")

    found("world", "world", 2, OUTER_ROUNDS)
    for swarm in ("north", "south"):
        members = [member for member, its_swarm in INNER_SWARM_BY_MEMBER.items() if its_swarm == swarm]
        found(swarm, members[0], len(members), 100)
        for member in members:
            invite(swarm, members[0], member, addresses[member])
        delegate = site("delegate", "new", f"{swarm}.toml", "world.toml", "--home", members[0])
        invite("world", "world", swarm, next(word for word in delegate.splitlines() if word.startswith("0x")))


def main(commit: str) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The nodes of a background job would ignore Ctrl-C.
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code:
        disks = Path(temporary)
        with ExitStack() as stack:
            site, chain = start_chain(stack, disks, code)
            found_swarms(site)
            ann, bob, cy = start_members(site, pause_in_interval=3)
            for member in (ann, bob, cy):
                member.until("round number 2 ")
            (disks / "status.json").write_text(site("status", "world.toml", "--json"))
            cy.kill()
            bob.interrupt()
            ann.interrupt()
            chain.process.terminate()
            chain.process.wait()
        write_archive(Path(__file__).parent / "nested" / f"{commit}.tar.xz", disks, ["nested", "status.json"], code)


if __name__ == "__main__":
    main(sys.argv[1])

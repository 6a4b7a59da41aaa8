"""Drives a swarm's lifecycle through the CLI, on the chain that SWARMP2P_RPC names."""

from pathlib import Path

import numpy as np
import trio
from click.testing import CliRunner
from safetensors.numpy import save_file

from swarmp2p import SwarmPeer
from swarmp2p.cli import cli
from swarmp2p.common.identity import Key, save_key
from tests.peer.swarm_support import Average

NAMES = ("alice", "bob")
DRAFT = """
name = "by commands"
purpose = "trying out"
[model]
file = "genesis.safetensors"
[members]
founders = ["{founder}"]
initial = 2
[rounds]
sync_interval = 1
max_rounds = 2
[metric]
name = "accuracy"
[timing]
interval = 1
[rewards]
token = "{token}"
per_round = 1000
[local]
leader_timeout = 5.0
linger = 2.0
"""


class Commands:
    """Runs `swarmp2p` commands in process, with the members' homes in one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.said = ""

    async def __call__(self, *arguments: str, home: str | None = None) -> str:
        """Run a command, assert that it succeeds, and return its output."""
        places = ["--home", str(self.folder / home)] if home else []
        result = await trio.to_thread.run_sync(CliRunner().invoke, cli, [*arguments, *places])
        self.said += result.output
        assert result.exit_code == 0, (result.output, result.exception)
        return result.output


async def found(run: Commands, stake: int = 0) -> Path:
    """Found a swarm with rewards and two members, and return the path of its manifest."""
    keys = {name: Key.from_seed(f"commands {name}") for name in NAMES}
    for name, key in keys.items():
        save_key(key, run.folder / name / "key")
    save_file({"mean": np.zeros(10, np.float32)}, run.folder / "genesis.safetensors")
    token = (await run("token", "Credit", "CRE", "1000000", home="alice")).split()[0]
    draft, manifest = run.folder / "draft.toml", run.folder / "swarm.toml"
    draft.write_text(
        DRAFT.format(founder=f"0x{keys['alice'].address.hex()}", token=token).replace(
            "[rewards]", f"[rewards]\nmin_stake = {stake}"
        )
    )
    await run("found", str(draft), home="alice")
    await run("fund", str(manifest), "10000", home="alice")
    for name, key in keys.items():
        paper, address = str(run.folder / f"{name}.json"), f"0x{key.address.hex()}"
        await run("invite", str(manifest), address, "--max-weight", "10", "--out", paper, home="alice")
        if stake:
            await run("transfer", str(manifest), address, str(stake), home="alice")
        await run("join", str(manifest), "--invitation", paper, home=name)
    return manifest


async def train(run: Commands, manifest: Path) -> None:
    """Run both members until the swarm stops."""

    async def run_learner(name: str, number: float) -> None:
        learner, home = Average(number, 10), run.folder / name
        async with SwarmPeer.open(
            manifest, learner=learner, weight=10, home=home, listen=["/ip4/127.0.0.1/tcp/0"]
        ) as peer:
            async for _ in peer.rounds():
                pass

    async with trio.open_nursery() as nursery:
        for number, name in enumerate(NAMES):
            nursery.start_soon(run_learner, name, float(number))


async def reopen(run: Commands, manifest: Path) -> None:
    """The members vote for one more round."""
    paper = str(run.folder / "reopen.json")
    await run("vote", "reopen", str(manifest), "+1", "--out", paper, home=NAMES[0])
    await run("vote", "sign", str(manifest), paper, home=NAMES[1])
    await run("vote", "send", str(manifest), paper, home=NAMES[1])


async def live(run: Commands, stake: int = 0) -> Path:
    """Found a swarm, train two rounds, reopen it for a third, claim rewards and audit it."""
    manifest = await found(run, stake)
    await train(run, manifest)
    await reopen(run, manifest)
    await train(run, manifest)
    await run("claim", str(manifest), home=NAMES[1])
    assert "Audit passed" in await run("audit", str(manifest))
    return manifest

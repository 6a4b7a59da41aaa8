"""A four-member swarm in which two members' Kubo nodes are stopped and restarted during a round."""

import contextlib
import json
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import trio

from interop.support.held_round import HELD_ROUND, hold_file
from interop.support.kubo_node import KuboNode, kubo_node
from interop.support.mean_learner import genesis
from interop.support.organisations import Organisation, swarmp2p
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.types import Phase
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, LocalSwarm, local_swarm

WITH_KUBO, WITHOUT = ("alice", "bob"), ("carol", "dave")
NAMES = (*WITH_KUBO, *WITHOUT)
ROUNDS = 6


@contextlib.contextmanager
def peers(swarm: LocalSwarm, nodes: dict[str, KuboNode], held_phase: Phase) -> Iterator[dict[str, Organisation]]:
    """Run all members. Those in `nodes` publish their models to their Kubo node."""
    found: dict[str, Organisation] = {}
    try:
        for number, name in enumerate(NAMES):
            one = found[name] = Organisation(swarm.folder / f"of-{name}", "")
            one.folder.mkdir()
            (one.folder / "home").symlink_to(swarm.home(name))
            one.manifest.write_text(swarm.manifest.read_text())
            hold_file(one.manifest, held_phase).touch()
            options = ["--invitation", swarm.invitation(name), "--export", one.folder / "best.safetensors"]
            if name in nodes:
                options += ["--ipfs", nodes[name].api]
            one.start("interop.support.held_round:HeldLearner", float(number), *options)
        yield found
    finally:
        for one in found.values():
            one.stop()


def wait_for(swarm: LocalSwarm, phase: Phase, round_: int) -> View:
    """Return the contract's state once it reaches this round and phase, or stops."""

    async def wait() -> View:
        manifest = load_manifest(swarm.manifest)
        async with RpcClient(manifest.rpc, poll_interval=0.02) as rpc:
            contract = SwarmContract(rpc, manifest.contract, Key.generate().secret)
            view = await contract.state()
            while view.phase is not Phase.STOPPED and (view.round, view.phase) != (round_, phase):
                view = await contract.wait_for_change(view, 5.0)
            return view

    return trio.run(wait)


def check_swarm_with_dying_nodes(folder: Path, phase: Phase, how: signal.Signals) -> None:
    """Stop both Kubo nodes with the signal `how` during `phase`, restart them, and check that the swarm finishes."""
    with contextlib.ExitStack() as stack:
        nodes = {name: stack.enter_context(kubo_node(folder / f"kubo-{name}")) for name in WITH_KUBO}
        settings = replace(LOCAL_SETTINGS, keep_rounds=ROUNDS)
        swarm = stack.enter_context(
            local_swarm(
                genesis(),
                NAMES,
                rounds=ROUNDS,
                folder=folder / "swarm",
                settings=settings,
                public=True,
                min_updates=len(NAMES),
                metric="accuracy",
            )
        )
        running = stack.enter_context(peers(swarm, nodes, phase))
        seen = wait_for(swarm, phase, HELD_ROUND)
        assert (seen.round, seen.phase) == (HELD_ROUND, phase)
        for node in nodes.values():
            node.stop(how)
        for member in running.values():
            hold_file(member.manifest, phase).unlink()
        for node in nodes.values():
            node.start()
        check_ended(swarm, running, nodes)
        for name, node in nodes.items():
            audit = swarmp2p(
                "audit", swarm.manifest, "--deep", "--home", swarm.home(name), "--ipfs", node.api, "--json"
            )
            report = json.loads(audit)
            assert report["fits"]
            contents = [each["content"] for each in report["rounds"]]
            assert all(content["merged_held"] for content in contents)
            assert any(content["recomputed_slices"] for content in contents), audit


def check_ended(swarm: LocalSwarm, running: dict[str, Organisation], nodes: dict[str, KuboNode]) -> None:
    """Check that all members ended with the same head model, and that the Kubo nodes hold the models."""
    stopped = {}
    for name, one in running.items():
        assert one.wait() == 0, f"{name}: {''.join(one.errors)}"
        last, said = one.last("round"), one.last("stopped")
        assert last is not None
        assert said is not None
        assert last["number"] >= ROUNDS
        stopped[name] = said
    (head,) = {said["head"] for said in stopped.values()}
    for name, node in nodes.items():
        assert f"{head} recursive swarmp2p" in node("pin", "ls", "--type=recursive", "--names")
        # A late validation report may have changed the best model after another peer exited.
        assert node.raw("cat", stopped[name]["best"]) == (running[name].folder / "best.safetensors").read_bytes()

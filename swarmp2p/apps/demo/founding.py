"""Setup of the demo's chain, swarm, peer homes and data, and helpers that start its subprocesses."""

import os
import random
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import IO, Any

import numpy as np
import trio

from swarmp2p import AutoLearner
from swarmp2p.apps.demo.data import DigitImageDataset
from swarmp2p.apps.demo.learner import DigitsLearner
from swarmp2p.apps.demo.options import LARGE_MODEL_HIDDEN_WIDTH, DemoOptions
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.devchain.anvil import run_anvil
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.terms import rpc_override
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import SwarmError
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.testing.local_swarm import LocalSwarm, create_local_swarm, local_draft

_SUBPROCESS_ENV = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", rpc_override.RPC_ENV_VAR: ""}
"""The environment overrides for the demo's subprocesses.

Such a small network is fastest on one thread, and the other peers need the cores too. Any RPC endpoints that the user
has configured do not belong to the demo's chain.
"""


def _python_module_command_line(module: str, *arguments: object) -> list[str]:
    return [sys.executable, "-P", "-m", f"swarmp2p.apps.demo.{module}", *map(str, arguments)]


async def run_demo_module(module: str, *arguments: object) -> str:
    """Run a module of the demo package as a subprocess, and return its standard output.

    Raises:
        SwarmError: If the subprocess fails. The message includes the last line of its standard error.
    """
    completed = await trio.run_process(
        _python_module_command_line(module, *arguments),
        env=os.environ | _SUBPROCESS_ENV,
        capture_stdout=True,
        capture_stderr=True,
        check=False,
    )
    if completed.returncode != 0:
        error_lines = completed.stderr.decode(errors="replace").strip().splitlines() or ["no error output"]
        raise SwarmError(
            f"The demo's `{module}` subprocess failed: {error_lines[-1]}",
            "Run the demo again with --folder to keep its files for inspection.",
        )
    return completed.stdout.decode()


async def start_peer(config: str, log: IO[bytes]) -> trio.Process:
    """Start a demo peer's process, with its standard output piped and its standard error written to `log`."""
    process: Any = await trio.lowlevel.open_process(
        _python_module_command_line("peer", config),
        env=os.environ | _SUBPROCESS_ENV,
        stdout=subprocess.PIPE,
        stderr=log,
    )
    return process  # type: ignore[no-any-return]


SECURE_AGGREGATION_MERGE_RULE = "weighted_mean;codec=masked"
"""The merge rule for secure aggregation, under which members see only the merged result."""
BATCHES_PER_ROUND = 8
"""About half an epoch. In longer rounds, each peer forgets more of the digits that it lacks."""
VALIDATION_LOSS = Metric("loss", False, None, 0.0)
"""The metric that selects the best model."""


def write_initial_model(options: DemoOptions, path: Path) -> None:
    """Write the network's initial weights, together with the tensors that make `auto` the swarm's training method."""
    no_images = DigitImageDataset(np.zeros((0, 64), np.float32), np.zeros(0, np.int64))
    learner = DigitsLearner(no_images, no_images, options.hidden, options.seed, stream=0)
    write_weights(AutoLearner(learner).get_weights(), path)


@asynccontextmanager
async def create_demo_chain_and_swarm(
    options: DemoOptions, folder: Path, keys: Sequence[Key]
) -> AsyncIterator[LocalSwarm]:
    """Set up the demo for the duration of a `with` block: start a blockchain, write the data sets, and create a swarm
    that invites `keys`.
    """
    names = [f"peer{index}" for index in range(options.peers)]
    for name, key in zip(names, keys, strict=True):
        save_key(key, folder / name / KEY_FILE)
    model, wide = folder / "genesis.safetensors", options.hidden >= LARGE_MODEL_HIDDEN_WIDTH
    write_initial_model(options, model)
    settings = PeerSettings(
        leader_timeout=6.0 if wide else 1.0,
        fetch_timeout=4.0 if wide else 0.5,
        slack=0.3,
        stagger=0.5 if wide else 0.25,
        announce_interval=1.5 if wide else 0.5,
    )
    data_written = trio.Event()

    async def write_data() -> None:
        await run_demo_module("data", folder, options.peers, options.seed)
        data_written.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write_data)
        async with start_or_reuse_demo_chain(options, folder) as url:
            draft = local_draft(
                (keys[0].address,), options.peers, options.rounds, (url,), name="digits",
                purpose="Demonstrate swarm learning.", k_max=options.leaders, interval_seconds=10.0, grace=15 if wide else 3,
                rule=SECURE_AGGREGATION_MERGE_RULE if options.masked else DEFAULT_RULE_ID, settings=settings,
                sync_interval=BATCHES_PER_ROUND, metric=VALIDATION_LOSS,
            )  # fmt: skip
            swarm = await create_local_swarm(folder, draft, model, names)
            await data_written.wait()
            yield swarm


@asynccontextmanager
async def start_or_reuse_demo_chain(options: DemoOptions, folder: Path) -> AsyncIterator[str]:
    """Yield the URL of the demo's chain, starting it in a separate process unless `options.chain` is already a URL."""
    if options.chain == "embedded":
        with ExitStack() as stack:
            yield await trio.to_thread.run_sync(stack.enter_context, chain_process(folder / "chain"))
    elif options.chain == "anvil":
        async with trio.open_nursery() as nursery:
            endpoint = await nursery.start(run_anvil)
            yield endpoint.url
            nursery.cancel_scope.cancel()
    else:
        yield options.chain


def peer_crash_instruction(options: DemoOptions, index: int) -> dict[str, object] | None:
    """Return the instruction that tells a demo peer when to kill itself to simulate a crash, or None if it is not to be
    killed.

    To kill a leader (a peer chosen to aggregate part of the model), every peer gets the instruction, because any of
    them may be chosen. Otherwise, the seed selects one peer.
    """
    if options.kill is None:
        return None
    if options.kill == "peer" and index != random.Random(options.seed).randrange(options.peers):
        return None
    return {"who": options.kill, "step": options.at, "round": options.kill_round}

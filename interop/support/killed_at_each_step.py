"""`python killed_at_each_step.py STEPS COMMAND…` runs `swarmp2p COMMAND…` and kills it at the first new step.

A step is the moment before or after a file is renamed into place, or after the chain accepts a transaction. The file
STEPS records earlier kills, so each run gets one step further.
"""

import hashlib
import json
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

import swarmp2p.cli
from swarmp2p.control.chain.rpc import RpcClient

STEPS = Path(sys.argv.pop(1))
PASSING = re.compile(
    r"notices\.json|status\.json|/scratch/|/me/(output|sites)/|/content/|/models/(merge|rounds)-|/swarmp2p-|\.pyc"
)
"""Ignored files: those that record no progress, and the peer's own, which the chaos runs cover."""
BY_CONTENT = re.compile(r"/tickets/|/papers/|accepted\.json|experiment\.json")
"""Files for which each new content counts as a new step."""
BY_EXPERIMENT = re.compile(r"(?<!default)/(swarm\.toml|invitation\.json)")
"""Files whose writing counts once for each experiment of a fleet's founder."""
TRANSACTIONS = 4
"""The maximum number of transactions after which one command is killed."""


def step(name: str) -> None:
    before = STEPS.read_text().splitlines() if STEPS.exists() else []
    if name not in before:
        STEPS.write_text("\n".join([*before, name]))
        os.kill(os.getpid(), signal.SIGKILL)


def watched(rename: Any) -> Any:
    def renaming(source: Any, target: Any, **more: Any) -> None:
        name = os.path.abspath(target)
        if PASSING.search(name):
            rename(source, target, **more)
            return
        if BY_CONTENT.search(name):
            kept = re.sub(rb'"(secret|crc32|expires|deadline)".*|0x\w{130}', b"", Path(source).read_bytes())
            name = f"{re.sub(r'invite-.*', '', name)} {hashlib.sha256(kept).hexdigest()[:8]}"
        name = re.sub("/validator/[0-9a-f]{32}", "/validator/ID", name)  # An interrupted attempt may begin a new chain.
        if BY_EXPERIMENT.search(name) and (state := Path("home/experiment.json")).exists():
            name = f"{name} in {json.loads(state.read_bytes())['current']}"
        step(f"before {name}")
        rename(source, target, **more)
        step(f"after {name}")

    return renaming


async def call(self: RpcClient, method: str, *params: Any, _call: Any = RpcClient.call, **more: Any) -> Any:
    answer = await _call(self, method, *params, **more)
    if method == "eth_sendRawTransaction" and STEPS.read_text().count("sent ") < TRANSACTIONS:
        step(f"sent {answer}")
    return answer


STEPS.touch()
os.replace, os.rename, RpcClient.call = watched(os.replace), watched(os.rename), call
swarmp2p.cli.main()

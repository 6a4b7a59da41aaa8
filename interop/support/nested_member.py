"""One member of a nested swarm that `local_swarms` founded.

Usage: python -m interop.support.nested_member FOLDER SWARM MEMBER NUMBER SIZE BATCHES

If FOLDER/kill-at-STEP exists, the first speaker to reach that step renames it to FOLDER/killed and kills itself.
Training pauses until that file is removed, so the rounds do not run out before every step is tested.
"""

import hashlib
import json
import logging
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from swarmp2p import BlockingNestedPeer, Outer, SwarmError
from tests.peer.nested.swarms import Towards

FOLDER, SWARM, MEMBER = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
NUMBER, SIZE, BATCHES = map(int, sys.argv[4:])
HERE = ["/ip4/127.0.0.1/tcp/0"]
PATIENCE = 8.0


class Held(Towards):
    def train(self, interval: int) -> None:
        while (FOLDER / "killed").exists():
            time.sleep(0.2)
        super().train(interval)


def die_at(step: str) -> None:
    with suppress(FileNotFoundError):
        (FOLDER / f"kill-at-{step}").rename(FOLDER / "killed")
        os.kill(os.getpid(), signal.SIGKILL)


def outer_step(step: str, round_: int, rank: int | None) -> None:
    die_at(step)
    if learner.weights["batches"] == BATCHES:  # Training is complete, so this is the last model.
        die_at(f"last-{step}")


def inner_step(step: str, round_: int, rank: int | None) -> None:
    with suppress(SwarmError):  # The peer may not be open yet.
        if peer.speaker == peer.address:
            die_at(f"inner-{step}")


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
own, learner = FOLDER / f"{SWARM}.swarm", Held(NUMBER, SIZE)
outer = Outer(
    FOLDER / "swarm.toml", FOLDER / f"{SWARM}.invitation.json", listen=HERE, patience=PATIENCE, on_step=outer_step
)
peer = BlockingNestedPeer.open(
    own / "swarm.toml", outer=outer, learner=learner, weight=learner.weight, home=own / MEMBER, listen=HERE,
    invitation=own / f"{MEMBER}.invitation.json", on_step=inner_step,
)  # fmt: skip
with peer:
    (FOLDER / f"{MEMBER}.open").touch()
    result = peer.run()
    peer.export(FOLDER / f"{MEMBER}.safetensors", "head")
has = {"mean": hashlib.sha256(learner.weights["mean"]).hexdigest(), "batches": int(learner.weights["batches"])}
print(json.dumps({"head": str(result.head), **has}))

"""A learner for `swarmp2p run MANIFEST` whose process keeps one round in a phase until a test has acted."""

import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import trio

from interop.support.mean_learner import MeanLearner
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.core.types import Phase

HELD_ROUND = 3


def hold_file(manifest: Path, phase: Phase) -> Path:
    """Return the file whose existence keeps the member that uses `manifest` from ending this phase."""
    return manifest.with_name(f"hold-{phase.name}")


class HeldLearner(MeanLearner):
    """A learner that delays its update, or its process's finalization, of `HELD_ROUND`."""

    def __init__(self) -> None:
        super().__init__()
        self._manifest = Path(sys.argv[2])
        finalize = SwarmContract.finalize

        async def finalize_when_released(contract: SwarmContract, round_: int, *arguments: Any) -> Any:
            while round_ == HELD_ROUND and hold_file(self._manifest, Phase.MERGING).exists():
                await trio.sleep(0.05)
            return await finalize(contract, round_, *arguments)

        patch.object(SwarmContract, "finalize", finalize_when_released).start()

    def train(self, interval: int) -> None:
        super().train(interval)
        while self.intervals == HELD_ROUND and hold_file(self._manifest, Phase.COLLECTING).exists():
            time.sleep(0.05)

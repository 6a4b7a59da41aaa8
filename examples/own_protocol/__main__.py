"""Two sites train, and use a protocol of their own meanwhile: `python -m examples.own_protocol`."""

import math
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import trio

from examples.own_protocol.notice_board import NoticeBoard
from swarmp2p import SwarmPeer


class MeanLearner:
    """A learner that moves its weight halfway to its site's number in each round."""

    weight = 1

    def __init__(self, number: float) -> None:
        self.number = number
        self.mean = np.zeros(1, np.float32)

    def train(self, interval: int) -> None:
        self.mean += (self.number - self.mean) / 2

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> dict[str, Any]:
        return {"mean": self.mean}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.mean = np.array(weights["mean"])


async def main(folder: Path) -> None:
    """Post a note at north before south has joined, and let south read it and ask north a question."""
    send_note, notes_at_south = trio.open_memory_channel[str](math.inf)
    north_board = NoticeBoard("mmol/L", lambda author, text: None)
    south_board = NoticeBoard("mmol/L", lambda author, text: send_note.send_nowait(text))
    async with SwarmPeer.create(
        home=folder / "north",
        learner=MeanLearner(4.0),
        members=2,
        rounds=2,
        listen="127.0.0.1:0",
        draft={"attachments": ["units=mmol/L"]},
        extensions=[north_board],
    ) as north:
        await north_board.notes.post("Our analyzer was recalibrated in March.")
        async with SwarmPeer.join(
            north.ticket("south"),
            home=folder / "south",
            learner=MeanLearner(6.0),
            listen="127.0.0.1:0",
            extensions=[south_board],
        ) as south:
            print(f"South reads: {await notes_at_south.receive()}")
            print(f"North measures in {await south_board.ask_for_units(north_board.swarm.address)}.")
            result = await south.run()
            print(f"The swarm has merged {result.rounds} rounds.")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        trio.run(main, Path(directory))

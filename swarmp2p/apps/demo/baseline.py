"""The demo's baselines: each peer trained alone, and one learner trained on all data.

They use the swarm's training images, initial weights, batch size and learning rate, and train one epoch for each of its
rounds.
"""

import json
import os
import sys
from pathlib import Path
from pkgutil import resolve_name

import numpy as np

from swarmp2p.apps.demo.data import DigitImageDataset, held_out_dataset_path, split_off_validation, training_data_path

CENTRALIZED_TRAINING_RNG_STREAM = 1_000_000
"""The ID of the random stream that orders the centralized learner's batches."""


def main(folder: Path, peers: int, rounds: int, hidden: int, seed: int, learner: str) -> None:
    """Train one model on each peer's data alone and one on all data pooled, as baselines for the demo.

    Their accuracies are printed as JSON: `{"alone": [...], "central": ...}`.
    """
    os.nice(10)  # Yield the CPU to the swarm, which runs concurrently and is being timed.
    parts = [split_off_validation(DigitImageDataset.load(training_data_path(folder, peer)))[0] for peer in range(peers)]
    pooled = DigitImageDataset(
        np.concatenate([part.images for part in parts]), np.concatenate([part.labels for part in parts])
    )
    held_out = DigitImageDataset.load(held_out_dataset_path(folder))
    accuracies = []
    for stream, data in [*enumerate(parts), (CENTRALIZED_TRAINING_RNG_STREAM, pooled)]:
        model = resolve_name(learner)(data, held_out, hidden, seed, stream)
        model.train(rounds * model.epoch)
        accuracies.append(model.evaluate())
    print(json.dumps({"alone": accuracies[:-1], "central": accuracies[-1]}))


if __name__ == "__main__":
    folder_arg, peers, rounds, hidden, seed, learner = sys.argv[1:]
    main(Path(folder_arg), int(peers), int(rounds), int(hidden), int(seed), learner)

"""The workload as a training script for NVIDIA FLARE's Client API."""

import nvflare.client as flare
import torch
from workload import Workload  # type: ignore[import-not-found]


def main() -> None:
    workload = Workload.from_environment()
    flare.init()
    while flare.is_running():
        update = workload.train({name: value.numpy() for name, value in flare.receive().params.items()})
        params = {name: torch.from_numpy(update.pop(name)) for name in list(update)}
        flare.send(flare.FLModel(params=params, meta={"NUM_STEPS_CURRENT_ROUND": 1}))
        del params


if __name__ == "__main__":
    main()

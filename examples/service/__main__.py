"""Runs the service on this machine, in a swarm with one other device: `python -m examples.service`."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import uvicorn

from examples.node.learner import MachineState
from examples.node.simulate_readings import CSV_HEADER, readings
from swarmp2p import BlockingSwarmPeer, SwarmError

ROUNDS_PER_RELEASE = 10


def keep_releasing(founder: BlockingSwarmPeer) -> None:
    """Release the first merged model, and then one about every ten rounds. A real founder would test it first."""
    due = 1
    with suppress(SwarmError):  # The founder has closed.
        for candidate in founder.models():
            if candidate.round >= due:
                founder.release(f"round-{candidate.round}", candidate.cid)
                due = candidate.round + ROUNDS_PER_RELEASE


@contextmanager
def trial_swarm(folder: Path, rounds: int) -> Iterator[dict[str, str]]:
    """Create a swarm whose founder is another device, and yield the environment variables with which the service joins."""
    for number, name in enumerate(["service", "device"]):
        lines = [CSV_HEADER, *readings(number, physical=True)]
        (folder / f"{name}.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    learner = MachineState(folder / "device.csv")
    with BlockingSwarmPeer.create(
        home=folder / "device", learner=learner, members=2, rounds=rounds, listen="127.0.0.1:0"
    ) as device:
        threading.Thread(target=keep_releasing, args=[device], daemon=True).start()
        yield {
            "TICKET": device.ticket("service"),
            "SWARMP2P_HOME": str(folder / "service"),
            "LISTEN": "127.0.0.1:0",
            "READINGS": str(folder / "service.csv"),
        }


if __name__ == "__main__":
    with (
        suppress(KeyboardInterrupt),
        TemporaryDirectory() as directory,
        trial_swarm(Path(directory), rounds=200) as settings,
    ):
        os.environ.update(settings)
        uvicorn.run("examples.service.app:app")

"""Runs the service on this machine, in a swarm with one other device: `python -m examples.service`."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import uvicorn

from examples.node.learner import first_model
from examples.node.simulate_readings import CSV_HEADER, readings
from swarmp2p.testing.local_swarm import local_swarm

CHECKOUT = Path(__file__).parents[2]


@contextmanager
def trial_swarm(rounds: int) -> Iterator[dict[str, str]]:
    """Create a swarm of the service and one device, run the device, and yield the service's environment variables."""
    names = ["service", "device"]
    with local_swarm(first_model(), names, rounds=rounds, sync_interval=20) as swarm:
        for number, name in enumerate(names):
            (swarm.folder / f"{name}.csv").write_text("\n".join([CSV_HEADER, *readings(number)]), encoding="utf-8")
        command = [
            sys.executable, "-m", "swarmp2p", "run", str(swarm.manifest), "examples.node.learner:MachineState",
            "--home", str(swarm.home("device")), "--invitation", str(swarm.invitation("device")),
            "--listen", "127.0.0.1:0", "--log", "plain",
        ]  # fmt: skip
        variables = os.environ | {"READINGS": str(swarm.folder / "device.csv")}
        with subprocess.Popen(command, cwd=CHECKOUT, env=variables) as device:
            try:
                yield {
                    "MANIFEST": str(swarm.manifest),
                    "SWARMP2P_HOME": str(swarm.home("service")),
                    "INVITATION": str(swarm.invitation("service")),
                    "LISTEN": "127.0.0.1:0",
                    "READINGS": str(swarm.folder / "service.csv"),
                }
            finally:
                device.kill()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt), trial_swarm(rounds=200) as settings:
        os.environ.update(settings)
        uvicorn.run("examples.service.app:app")

"""An evaluation of a swarm's model at each of four hospitals: `python -m examples.by_site`.

Each hospital is a `swarmp2p run` process, and a statistician observes. The example prints the commands that people
would type. The hospitals share exact counts with each other, because one has few healthy patients. The report hides those.
"""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from examples.by_site.hospital import METRIC, learner
from swarmp2p import simulate
from swarmp2p.common.home import key_of
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

HOSPITALS = ["Cleveland", "Hungary", "Switzerland", "VA Long Beach"]
CONSENTING_HOSPITALS = HOSPITALS[:2]
"""The hospitals that agree to share per-case predictions."""
OBSERVER = "statistician"
ROUNDS, SYNC_INTERVAL = 10, 20
PURPOSE = "Recognize heart disease from the examinations before an angiography."


def build_command(swarm: LocalSwarm, member: str, name: str, *arguments: str | Path) -> list[str]:
    """Print a `swarmp2p` command as `member` would type it, and return its full argument list."""
    print(f"{member}$ swarmp2p {name} {shlex.join(map(str, arguments))}".replace(f"{swarm.folder}/", ""), flush=True)
    command_line = [*name.split(), swarm.manifest, *arguments, "--home", swarm.home(member)]
    return [sys.executable, "-m", "swarmp2p", *map(str, command_line)]


def run_command(swarm: LocalSwarm, member: str, name: str, *arguments: str | Path) -> str:
    """Run a `swarmp2p` command as `member`, and return its standard output."""
    return subprocess.run(
        build_command(swarm, member, name, *arguments), stdout=subprocess.PIPE, text=True, check=True
    ).stdout


@contextmanager
def running_peer(
    swarm: LocalSwarm, member: str, name: str, *arguments: str | Path
) -> Iterator["subprocess.Popen[str]"]:
    """Start a `swarmp2p` command that runs a peer, and kill it when the block ends."""
    command_line = [
        *build_command(swarm, member, name, *arguments),
        "--invitation",
        str(swarm.invitation(member)),
        "--listen",
        "127.0.0.1:0",
    ]
    with subprocess.Popen(
        command_line, env=os.environ | {"HOSPITAL": member}, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_output(process: "subprocess.Popen[str]", text: str) -> None:
    """Wait until the process prints a line that contains `text`, and exit if it ends first."""
    if not any(text in line for line in process.stdout or ()):
        raise SystemExit(f"A command exited with code {process.wait()}.")


@contextmanager
def run_study(folder: Path | None = None, purpose: str = PURPOSE) -> Iterator[LocalSwarm]:
    """Run the whole study, and yield the stopped swarm once the observer has written `predictions.csv`."""
    terms = {
        "rounds": ROUNDS,
        "sync_interval": SYNC_INTERVAL,
        "metric": METRIC,
        "name": "Heart disease",
        "purpose": purpose,
    }
    with (
        local_swarm(learner(HOSPITALS[0]), HOSPITALS, observers=[OBSERVER], folder=folder, **terms) as swarm,  # type: ignore[arg-type]
        ExitStack() as stack,
    ):
        names = {key_of(swarm.home(name)).address.hex(): name for name in (*HOSPITALS, OBSERVER)}
        with_names(names_file(swarm.manifest), names)
        observer = stack.enter_context(running_peer(swarm, OBSERVER, "observe"))
        for name in HOSPITALS:
            baseline = simulate(
                partial(learner, name), members=1, rounds=ROUNDS, sync_interval=SYNC_INTERVAL, metric=METRIC
            )
            baseline.save(swarm.home(name) / "alone.safetensors")
        wait_for_output(observer, "Observing the swarm")
        run_command(
            swarm, OBSERVER, "cases ask", "--why", "For a paired comparison of the swarm's and the hospitals' models."
        )
        run_arguments = (
            "examples.by_site.hospital:learner",
            "--share-results",
            "exact",
            "--share-local-model",
            "--local-model",
        )
        hospitals = [
            stack.enter_context(
                running_peer(swarm, name, "run", *run_arguments, swarm.home(name) / "alone.safetensors")
            )
            for name in HOSPITALS
        ]
        for process in hospitals:
            process.communicate()
            if process.returncode:
                raise SystemExit(f"A hospital's peer exited with code {process.returncode}.")
        request = json.loads(run_command(swarm, CONSENTING_HOSPITALS[0], "cases list", "--json"))[0]["request"][-8:]
        for name in CONSENTING_HOSPITALS:
            print(run_command(swarm, name, "cases give", request, "--yes"))
        run_command(swarm, OBSERVER, "cases read", request, "--csv", swarm.folder / "predictions.csv")
        stack.close()
        yield swarm


if __name__ == "__main__":
    with run_study() as finished_swarm:
        print(*(finished_swarm.folder / "predictions.csv").read_text().splitlines()[:3], "…\n", sep="\n")
        print(run_command(finished_swarm, OBSERVER, "sites"))
        print(run_command(finished_swarm, OBSERVER, "report", "--out", "report"))

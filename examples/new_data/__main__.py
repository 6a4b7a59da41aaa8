"""The command in which three hospitals reopen their swarm to train on new patients: `python -m examples.new_data`.

It runs real peers and a chain, all on this machine.
"""

import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from sklearn.metrics import roc_auc_score
from torch.nn import Linear, Sequential

from examples.heart.__main__ import load
from examples.held_out import RowIndices, stratified_split
from examples.network import ClassifierLearner
from swarmp2p import BlockingSwarmPeer, swarm_scaler
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

HOSPITALS = ("Cleveland", "Hungary", "VA Long Beach")
FIRST_YEAR_PATIENTS, ROUNDS = 10, 10
"""The number of patients that each hospital has in the first year, and the number of rounds per year."""
FEATURES, LABELS, PATIENT_HOSPITALS = load()
TRAIN_ROWS, TEST_ROWS = stratified_split(np.char.add(PATIENT_HOSPITALS, LABELS.astype(str)), seed=0)


class HospitalLearner(ClassifierLearner):
    """A logistic regression on some of one hospital's patients."""

    def __init__(self, rows: RowIndices) -> None:
        torch.manual_seed(0)
        x, y = torch.from_numpy(FEATURES[rows]), torch.from_numpy(LABELS[rows])
        model = Sequential(swarm_scaler(x, fill_missing=True), Linear(x.shape[1], 2))
        super().__init__(model, x, y, rate=0.05, batch_size=8)

    def evaluate(self) -> float:
        """Return the AUC on held-out patients. A real hospital would hold out some of its own."""
        return float(roc_auc_score(LABELS[TEST_ROWS], self.predict(torch.from_numpy(FEATURES[TEST_ROWS]))[:, 1]))


def train(swarm: LocalSwarm, patients: Mapping[str, RowIndices]) -> dict[int, float]:
    """Run all hospitals' peers until the swarm stops, and return the metric of each round by its number."""

    def run_peer(name: str) -> dict[int, float]:
        rows = patients[name]
        options = swarm.options(name)
        with BlockingSwarmPeer.open(swarm.manifest, learner=HospitalLearner(rows), weight=len(rows), **options) as peer:
            return {merged.number: merged.metric or 0.0 for merged in peer.rounds()}

    with ThreadPoolExecutor(len(patients)) as hospitals:
        return next(iter(hospitals.map(run_peer, patients)))


def reopen(swarm: LocalSwarm) -> None:
    """Reopen the swarm by a vote, which one hospital proposes and a second one signs to form a majority."""
    proposal = swarm.folder / "reopen.json"
    for hospital, arguments in (
        ("Cleveland", ("reopen", swarm.manifest, f"+{ROUNDS}", "--out", proposal)),
        ("Hungary", ("sign", swarm.manifest, proposal)),
        ("Hungary", ("send", swarm.manifest, proposal)),
    ):
        command = [sys.executable, "-m", "swarmp2p", "vote", *map(str, arguments), "--home", str(swarm.home(hospital))]
        subprocess.run(command, check=True)


def plot_years(first_year: dict[int, float], second_year: dict[int, float], path: Path) -> None:
    """Plot the AUC of the merged models of both years, and save the figure at `path`."""
    figure = Figure(figsize=(6.3, 3.6), layout="constrained")
    axes = figure.add_subplot()
    axes.plot(
        list(first_year),
        list(first_year.values()),
        marker="o",
        label=f"year 1: {FIRST_YEAR_PATIENTS} patients per hospital",
    )
    axes.plot(list(second_year), list(second_year.values()), marker="o", label="year 2: all patients")
    axes.set(xlabel="round", ylabel="AUC")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_title("Heart disease: before and after reopening the swarm", loc="left")
    axes.legend(loc="lower right", frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=150)


def main() -> None:
    """Train a swarm on the first year's patients, then reopen it and train on all patients."""
    all_rows = {name: TRAIN_ROWS[PATIENT_HOSPITALS[TRAIN_ROWS] == name] for name in HOSPITALS}
    first_year_rows = {name: rows[:FIRST_YEAR_PATIENTS] for name, rows in all_rows.items()}
    with local_swarm(
        HospitalLearner(first_year_rows["Cleveland"]),
        HOSPITALS,
        rounds=ROUNDS,
        sync_interval=10,
        metric="AUC",
    ) as swarm:
        first_year = train(swarm, first_year_rows)
        print(f"AUC with {FIRST_YEAR_PATIENTS} patients in each hospital: {first_year[max(first_year)]:.3f}")
        reopen(swarm)
        second_year = train(swarm, all_rows)
        print(f"AUC with all {sum(map(len, all_rows.values()))} patients: {second_year[max(second_year)]:.3f}")
    plot_years(first_year, second_year, Path("new_data.png"))
    print("figure: new_data.png")


if __name__ == "__main__":
    main()

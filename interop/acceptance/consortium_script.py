"""The hospitals of `make accept-consortium` with a shared training script, each in its own project folder."""

import shutil
from pathlib import Path

from interop.acceptance.chaos.preloaded import Process
from interop.acceptance.consortium_hosts import HOSPITALS
from interop.acceptance.consortium_learner import SIZE
from interop.acceptance.consortium_swarm import Consortium, Wrong
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle

SCRIPT = f"""
import time
from pathlib import Path

import numpy as np

from swarmp2p import read_table
from swarmp2p.adapters.numpy import SwarmCallback

STEP = 0.01
cholesterol = read_table("data/patients.csv")["cholesterol"]
nap, weights = float(Path("data/nap").read_text()), {{"mean": np.zeros({SIZE}, np.float32)}}
with SwarmCallback(weights=weights, weight=1000, evaluate=lambda: float(weights["mean"][0])) as callback:
    while not callback.stopped:
        if Path("results/crashes").exists():
            Path("results/crashes").unlink()
            raise RuntimeError("this program crashes at its first start")
        time.sleep(nap)
        weights["mean"] += STEP * (cholesterol.mean() - weights["mean"])
        callback.on_batch_end()
"""
DICTIONARY = 'fields = [{ name = "cholesterol", unit = "mg/dl", constraints = { minimum = 50, maximum = 800 } }]'
PROGRAM = TrainingScriptBundle({"data.toml": DICTIONARY.encode(), "train.py": SCRIPT.encode()})
MG_PER_MMOL = 38.67


class WithProgram(Consortium):
    def site(self, name: str) -> Path:
        return self.folder / "sites" / name

    def _furnish(self, name: str) -> None:
        site, unit = self.site(name), MG_PER_MMOL if name == self.cast.other_unit else 1
        PROGRAM.write(site / "program")
        for within in ("data", "results"):
            (site / within).mkdir()
        values = (f"{(180 + 10 * HOSPITALS.index(name) + row) / unit:.2f}" for row in range(40))
        (site / "data/patients.csv").write_text("\n".join(["cholesterol", *values]))
        (site / "data/nap").write_text(str(self.nap(name)))
        if name == self.cast.crashing:
            (site / "results/crashes").touch()
        (site / "me").symlink_to(self.folder / name)
        shutil.copy(self.folder / f"{name}.toml", site / "swarm.toml")
        shutil.copy(self.folder / f"{name}.invitation.json", site / "me/invitation.json")

    def start(self, name: str, **variables: str) -> None:
        self._run(name, "run", "--log", "json", folder=self.site(name))

    def _told(self, name: str, text: str) -> bool:
        return any(text in line["text"] for line in self.said(name, "told"))

    def _type(self, name: str, *arguments: str) -> Process:
        return self._command(name, *arguments, folder=self.site(name), log=self.folder / f"{name}.typed")

    def run_learner(self) -> None:
        """Start all members, and wait until they have switched to the second script."""
        other = self.cast.other_unit
        for name in HOSPITALS:
            self._furnish(name)
            self.start(name)
        refused = self._processes.pop(other)
        self.until(lambda: refused.code() is not None)
        told = [line["message"] for line in self.said(other, "failed")]
        if refused.code() != 1 or not any("cholesterol.factor" in each for each in told):
            raise Wrong(f"{other} was not told of its unit: {told}")
        (self.site(other) / "data/own.toml").write_text(f"cholesterol.factor = {MG_PER_MMOL}")
        self.start(other)
        self.until(lambda: self.merged() >= 1)
        self._change()
        if "Restarting the script" not in (self.folder / f"{self.cast.crashing}.log.err").read_text():
            raise Wrong(f"the program of {self.cast.crashing} has not crashed")

    def _change(self) -> None:
        proposer = self.cast.other_unit
        (self.site(proposer) / "program/train.py").write_text(SCRIPT.replace("STEP = 0.01", "STEP = 0.02"))
        words = dict.fromkeys(HOSPITALS, ("accept", "--yes")) | {proposer: ("vote", "program")}
        typed, done = {proposer: self._type(proposer, *words[proposer])}, set[str]()

        def all_have_changed() -> bool:
            for name in {*HOSPITALS} - done:
                if self._told(name, "Switched to the new training script (change 1)"):
                    done.add(name)
                elif self.code(name) is not None:
                    raise Wrong(f"{name} has ended with the first program")
                elif (name in typed and typed[name].code() not in (None, 0)) or (
                    name not in typed and self._told(name, "swarmp2p accept")
                ):  # The link was down, so retry the command.
                    typed[name] = self._type(name, *words[name])
            return len(done) == len(HOSPITALS)

        try:
            self.until(all_have_changed)
        finally:
            for process in typed.values():
                process.kill()

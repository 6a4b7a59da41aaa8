"""Four processes with biased data and `method="auto"` get the model of their simulation, and nearly so despite faults."""

import json
from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from interop.acceptance.sites import biased_site
from interop.support.cli_runner import Site, run_in_process, use_code
from swarmp2p import simulate
from swarmp2p.common.home import key_of
from swarmp2p.common.ports import free_ports
from tools.revisions import ROOT

pytestmark = pytest.mark.real_start


class Swarm:
    def __init__(self, stack, folder, row, members):
        self.stack = stack
        self.folder = folder
        self.row = row
        self.experiment = biased_site.load_experiment(row)
        self.terms = {
            "metric": "loss",
            "members": members,
            "rounds": self.experiment.rounds,
            "listen": f"127.0.0.1:{free_ports(1)[0]}",
        }
        self.sites = {}
        self.tickets = {0: json.dumps(self.terms)}
        founder = self.start(0)
        self.tickets |= {number: founder.until(rf"ticket {number} (\S+)\n")[1] for number in (1, 2, 3)}
        for number in range(1, members):
            self.start(number)

    def start(self, number):
        site = Site(self.stack, self.folder)
        use_code(site, ROOT)
        self.sites[number] = site.start("python", biased_site.__file__, number, self.row, self.tickets[number])
        return self.sites[number]

    def finish(self):
        for command in self.sites.values():
            assert command.process.wait(900) == 0, command.said
        run_in_process(self.folder, "export", "--home", "site3", "--out", "model.safetensors")
        return load_file(self.folder / "model.safetensors")

    def simulate(self):
        order = sorted(range(4), key=lambda number: key_of(self.folder / f"site{number}").address)
        return simulate(
            lambda member: biased_site.make_learner(self.experiment, order[member]),
            members=4,
            rounds=self.experiment.rounds,
            initial_model=biased_site.make_learner(self.experiment, 0).get_weights(),
            metric="accuracy",
        ).best


def test_processes_export_the_model_of_their_simulation(tmp_path):
    with ExitStack() as stack:
        swarm = Swarm(stack, tmp_path, "BatchNorm CNN, AdamW, 4 unequal", members=4)
        exported = swarm.finish()
    print(f"The accuracy is {swarm.experiment.test(exported):.3f}.")
    torch.testing.assert_close(exported, dict(swarm.simulate()), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("row", "returns"), [("Digits, AdamW, 4 disjoint", True), ("BatchNorm CNN, AdamW, 4 unequal", False)]
)
def test_a_killed_and_a_late_member_cost_at_most_two_points(tmp_path, row, returns):
    for hold in ("0-5", "2-12", "0-14"):
        (tmp_path / f"hold-{hold}").touch()
    with ExitStack() as stack:
        swarm = Swarm(stack, tmp_path, row, members=3)
        swarm.sites[0].until(r"interval 5\.")
        swarm.start(3).until(r"interval 1\.")
        (tmp_path / "hold-0-5").unlink()
        swarm.sites[2].until(r"interval 12\.")
        swarm.sites.pop(2).process.kill()
        (tmp_path / "hold-2-12").unlink()
        swarm.sites[0].until(r"interval 14\.")
        if returns:
            swarm.start(2).until(r"interval 1\.")
        (tmp_path / "hold-0-14").unlink()
        accuracy = swarm.experiment.test(swarm.finish())
    undisturbed = swarm.experiment.test(swarm.simulate())
    print(f"{row}: the accuracy is {accuracy:.3f}, and {undisturbed:.3f} in a simulation without faults.")
    assert accuracy >= undisturbed - 0.02

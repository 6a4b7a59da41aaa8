"""Light devices, each a process that runs only while no other does, train at three gateways on validators."""

import re
from collections import defaultdict
from contextlib import ExitStack, closing
from itertools import combinations
from pathlib import Path

import interop
from interop.acceptance.embedding import gateway_app, light_device
from interop.acceptance.embedding.light_device import DEVICES, TRUTH, count_rows
from interop.support.cli_runner import Site, wait_until
from swarmp2p.common.ports import free_ports
from swarmp2p.common.ticket_format import TicketFields
from swarmp2p.device.home import DeviceHome
from swarmp2p.device.protocol import Message

ROLES = {"north": "found", "south": "gateway", "east": "gateway", "west": "seat"}
"""West has no learner. It holds the fourth seat, with which the blockchain survives the loss of one."""
ALL_ROWS = sum(map(count_rows, range(DEVICES)))


class Fleet:
    def __init__(self, stack, folder):
        self.stack, self.folder = stack, folder
        self.ports = dict(zip(ROLES, free_ports(len(ROLES)), strict=True))
        self.commands = []
        self.running = {}
        self.tickets = {"north": ""}
        self.start("north").until(rf"ticket device-{DEVICES - 1} \S+\n")
        self.tickets |= re.findall(r"ticket (\S+) (\S+)\n", self.running["north"].said)
        for name in ("south", "east", "west"):
            self.start(name)
        for name in ("north", "south", "east"):
            self.running[name].until("loaded")

    def start(self, name):
        site = Site(self.stack, self.folder / name)
        site.variables["PYTHONPATH"] = str(Path(interop.__file__).parents[1])
        self.running[name] = site.start(
            "python", gateway_app.__file__, ROLES[name], self.ports[name], self.tickets[name]
        )
        self.commands.append((name, self.running[name]))
        return self.running[name]

    def check_in_one_at_a_time(self):
        for device in range(DEVICES):
            name = f"device-{device}"
            Site(self.stack, self.folder / name)("python", light_device.__file__, device, self.tickets[name])

    def train_until(self, condition):
        """Let the devices check in again and again."""
        wait_until(lambda: self.check_in_one_at_a_time() or condition(), lambda: self.running["south"].said, limit=900)

    def latest(self):
        """Return the latest model's round at south, and its largest error."""
        number, error = [(0, "inf"), *re.findall(r"model (\d+) (\S+)\n", self.running["south"].said)][-1]
        return int(number), float(error)

    def steps(self):
        """Return, by the model from which they started, the gateways' steps as bit masks of devices."""
        steps = defaultdict(dict)
        for name, command in self.commands:
            for start, weight in re.findall(r"step (\w+) (\d+)\n", command.said):
                steps[start][name] = int(weight) // count_rows(0) * count_rows(0)
        return steps

    def count_steps_with_all_devices(self, gateways):
        return sum(step.keys() == gateways and sum(step.values()) == ALL_ROWS for step in self.steps().values())

    def move_to(self, gateway_key, device):
        with closing(DeviceHome(self.folder / f"device-{device}" / "state", None)) as home:
            home.save("gateway", Message({"sequence": home.load("gateway").head["sequence"] + 1}, gateway_key))


def test_training_outlasts_the_founder_and_no_device_counts_twice(tmp_path):
    with ExitStack() as stack:
        fleet = Fleet(stack, tmp_path)
        fleet.check_in_one_at_a_time()
        for device in (0, 5):  # Keys are random, and the founder must have devices to lose.
            fleet.move_to(TicketFields.read(fleet.tickets["device-0"]).inviter, device)
        fleet.train_until(lambda: fleet.count_steps_with_all_devices({"north", "south", "east"}))

        fleet.running["north"].kill()
        killed_in, error_then = fleet.latest()
        fleet.train_until(lambda: fleet.count_steps_with_all_devices({"south", "east"}) >= 3)
        assert fleet.latest()[0] >= killed_in + 2

        before = fleet.count_steps_with_all_devices({"north", "south", "east"})
        fleet.start("north").until("loaded")
        fleet.train_until(lambda: fleet.count_steps_with_all_devices({"north", "south", "east"}) >= before + 2)

        print(f"The founder was killed after round {killed_in}, at an error of {error_then:.2f}.")
        print("The error in round {} is {:.3f}.".format(*fleet.latest()))
        assert fleet.latest()[1] < error_then < TRUTH.max()
        for step in fleet.steps().values():
            assert not any(first & second for first, second in combinations(step.values(), 2)), step

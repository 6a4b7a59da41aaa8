"""Replaced and restored seats, further rounds and further experiments, as real processes on separate hosts."""

import re
import shutil
from contextlib import ExitStack

from safetensors.numpy import load_file, save_file

from interop.acceptance.embedding.accept_create import EXAMPLE
from interop.acceptance.embedding.hosts import firewalled_sites
from interop.support import embedded_app
from interop.support.backups import restore_from_backup
from swarmp2p import load_weights

DEVICES = ("press", "drill", "lathe")
DRAFT = """\
model.file = "first.safetensors"
members.initial = 3
rounds = { max_rounds = "unlimited", sync_interval = 1 }
timing.every = 2
"""
ALL_VALIDATE = "continues without any 1"


def test_the_readme_example_continues_and_then_trains_a_wider_model(tmp_path):
    longer = EXAMPLE.replace("rounds=20", "rounds=30")
    wider = longer.replace("home=home,", 'home=home, experiment="wider-model",').replace(
        "torch.nn.Linear(64, 10)",
        "torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))",
    )
    with ExitStack() as stack:
        sites, _ = firewalled_sites(stack, tmp_path, "012", open_ports="0")
        tickets = None
        for program, rounds in ((EXAMPLE, 20), (longer, 30), (wider, 30)):
            for site in sites.values():
                (site.folder / "digits.py").write_text(program)
            founder = sites["0"].start("python", "digits.py", 0)
            tickets = tickets or founder.until(r"(swarm-\w+)\n(swarm-\w+)\n").groups()
            members = [sites[name].start("python", "digits.py", name, tickets[int(name) - 1]) for name in "12"]
            outputs = [process.ends() for process in (*reversed(members), founder)]
            print(*outputs, sep="\n")
            results = [re.search(r"model (baf\w+), accuracy (\S+)", output).groups() for output in outputs]
            assert len({cid for cid, _ in results}) == 1
            assert min(float(accuracy) for _, accuracy in results) > 0.85
            assert all(f"round {rounds}\n" in output for output in outputs[:-1])
    for name, site in sites.items():
        assert set(load_weights(site.folder / f"state-{name}", "latest", experiment="default")) == {"weight", "bias"}
        assert load_weights(site.folder / f"state-{name}", "latest")["0.weight"].shape == (32, 64)


class FleetWithSeats:
    """A founder and three devices that all run a validator."""

    def __init__(self, stack, folder):
        self.sites, _ = firewalled_sites(stack, folder, ["founder", *DEVICES], open_ports=["founder", *DEVICES])
        self.founder = self.sites["founder"]
        save_file(embedded_app.Counter().weights, self.founder.folder / "first.safetensors")
        (self.founder.folder / "draft.toml").write_text(DRAFT)
        self.node = self.founder.start("fleet", *DEVICES, "--validators")
        self.node.until("are in tickets/")
        self.devices = {}
        for name in DEVICES:
            self.install(name)
        self.node.until(ALL_VALIDATE)
        self.wait_for_merges()

    def install(self, name):
        shutil.copy(self.founder.folder / "tickets" / f"{name}.ticket", self.sites[name].folder / "ticket")
        self.start(name, "--ticket", "ticket")

    def start(self, name, *options):
        shutil.copy(embedded_app.__file__, self.sites[name].folder)
        self.devices[name] = self.sites[name].start("run", "embedded_app:Counter", "--listen", "0.0.0.0:4001", *options)

    def until_next(self, pattern):
        self.node.until(rf"(?s)\A.{{{len(self.node.said)}}}.*{pattern}")

    def wait_for_merges(self, updates=3):
        self.until_next(rf"(round number \d+ merged \S+ included {updates}\b.*){{2}}")


def test_a_fleet_with_four_seats_survives_two_replaced_devices_in_turn(tmp_path):
    with ExitStack() as stack:
        fleet = FleetWithSeats(stack, tmp_path)
        for name in ("press", "drill"):
            fleet.devices[name].kill()
            shutil.rmtree(fleet.sites[name].folder)
            fleet.sites[name].folder.mkdir()
            fleet.wait_for_merges(updates=2)
            assert f"The old ticket and key of {name}" in fleet.founder("fleet", "--replace", name)
            fleet.install(name)
            fleet.devices[name].until(ALL_VALIDATE)
            fleet.wait_for_merges()
        fleet.devices["lathe"].kill()
        fleet.wait_for_merges(updates=2)
        members = fleet.founder("fleet", "--members")
    print(members, fleet.node.said, sep="\n")
    assert len(re.findall(r"(?m)^(press|drill) +revoked ", members)) == 2
    assert "waits for" not in members


def test_seats_are_restored_from_backups_and_move_to_the_next_experiment(tmp_path):
    with ExitStack() as stack:
        fleet = FleetWithSeats(stack, tmp_path)
        press, founder = fleet.sites["press"], fleet.founder
        fleet.devices["press"].kill()
        restore_from_backup(press.folder, press.folder, press.folder / ".swarmp2p")
        fleet.start("press")
        fleet.devices["press"].until(ALL_VALIDATE)
        fleet.wait_for_merges()

        fleet.node.kill()
        restore_from_backup(founder.folder, founder.folder, founder.folder / ".swarmp2p")
        fleet.node = founder.start("fleet")
        fleet.node.until(ALL_VALIDATE)
        fleet.wait_for_merges()

        for process in (fleet.node, *fleet.devices.values()):
            process.interrupt()
        save_file(embedded_app.Counter().weights, founder.folder / "first.safetensors")
        (founder.folder / "draft.toml").write_text(DRAFT.replace('"unlimited"', "2"))
        node = founder.start("fleet", "--experiment", "short")
        for name in DEVICES:
            fleet.start(name, "--experiment", "short", "--export", "best.safetensors")
        for device in fleet.devices.values():
            device.ends()
        node.until("Saved the (best|latest) model")
    assert load_file(press.folder / "best.safetensors")["rounds"] == 2
    assert load_weights(press.folder / ".swarmp2p", "latest", experiment="default")["rounds"] > 4

"""Prepares, starts and measures copies of examples/node."""

import os
import re
import shutil
import sys
from pathlib import Path

from examples.node.simulate_readings import CSV_HEADER, readings
from interop.support.cli_runner import Command, Site, edit
from tools.revisions import ROOT


def prepare_founder(stack, folder, *, rounds, initial=None):
    shutil.copytree(ROOT / "examples" / "node", folder)
    founder = Site(stack, folder)
    founder("python", "learner.py", "genesis.safetensors")
    edit(folder / "draft.toml", '"unlimited"', str(rounds))
    edit(folder / "draft.toml", "every = 300", "grace = 10")
    if initial is not None:
        edit(folder / "draft.toml", "[rounds]", f"[members]\ninitial = {initial}\n\n[rounds]")
    return founder


def prepare_device(folder, number, ticket=None, tree=ROOT):
    shutil.copytree(tree / "examples" / "node", folder)
    (folder / "readings.csv").write_text("\n".join([CSV_HEADER, *readings(number)]))
    edit(folder / "node.conf", "0.0.0.0:4801", "127.0.0.1:0")
    if tree == ROOT:
        edit(folder / "node.conf", "=learner:NewReadings", "=learner:MachineState")
    if ticket is not None:
        shutil.copy(ticket, folder / "device.ticket")
    return folder


def start_device(stack, folder, tree=ROOT, within=()):
    variables = Site(stack, folder).variables
    variables |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(tree)}
    device = Command([*within, str(folder / "run")], folder, "", variables)
    stack.callback(device.kill)
    return device


def read_memory(device):
    """Return a running device's peak and current resident memory in MB, or None once it has ended."""
    pid = device.process.pid
    sizes = dict(re.findall(r"(VmHWM|VmRSS):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()))
    return (int(sizes["VmHWM"]) / 1000, int(sizes["VmRSS"]) / 1000) if len(sizes) == 2 else None

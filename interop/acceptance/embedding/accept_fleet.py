"""A fleet of example nodes, each in its own process: joining with tickets, reboots, late devices and memory."""

import compileall
import re
import shutil
import statistics
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.acceptance.embedding.example_nodes import prepare_device, prepare_founder, read_memory, start_device
from interop.support.cli_runner import LIMIT, edit
from tools.revisions import ROOT, checkout

RELEASE_WITHOUT_TICKETS = "d017e45a"


def test_eight_nodes_join_with_one_command_at_the_founder_and_one_each(tmp_path):
    with ExitStack() as stack:
        founder = prepare_founder(stack, tmp_path / "founder", rounds=2, initial=8)
        founder.start("fleet", "--devices", 8, "--listen", "127.0.0.1:0").until("are in tickets/")
        tickets = sorted((founder.folder / "tickets").glob("*.ticket"))
        secrets = [ticket.read_text().strip() for ticket in tickets]
        folders = [prepare_device(tmp_path / ticket.stem, number, ticket) for number, ticket in enumerate(tickets)]
        devices = [start_device(stack, folder) for folder in folders]
        for device, secret in zip(devices, secrets, strict=True):
            device.until("started address")
            assert secret not in Path(f"/proc/{device.process.pid}/cmdline").read_text()
        outputs = [device.ends() for device in devices]
    assert len(outputs) == 8
    assert any(re.search(r"round number 1 merged \S+ included 8 ", output) for output in outputs)
    assert not any(secret in output for secret in secrets for output in outputs)
    assert len({(folder / "model.safetensors").read_bytes() for folder in folders}) == 1


@pytest.mark.parametrize("options", [(), ("--validators", "--seat", "new")], ids=["embedded", "validators"])
def test_a_device_on_f080f565_joins_a_new_fleet_with_that_releases_draft_and_model(tmp_path, options):
    with ExitStack() as stack:
        released = stack.enter_context(checkout("f080f565"))
        founder = prepare_founder(stack, tmp_path / "founder", rounds=5)
        shutil.copy(released / "examples/node/draft.toml", founder.folder)
        founder("python", released / "examples/node/learner.py", "genesis.safetensors")
        founder.start("fleet", "old", "new", "--listen", "127.0.0.1:0", *options).until("are in tickets/")
        devices = []
        for number, (name, tree) in enumerate({"old": released, "new": ROOT}.items()):
            folder = prepare_device(tmp_path / name, number, founder.folder / f"tickets/{name}.ticket", tree)
            if tree == ROOT:
                edit(folder / "node.conf", "UNSCALED_MODEL=no", "UNSCALED_MODEL=yes")
            devices.append(start_device(stack, folder, tree))
        old, new = (re.findall(r"round number 5 merged (\S+) included 2 ", device.ends()) for device in devices)
    assert old == new != []


def test_a_fleet_survives_reboots_and_takes_late_and_new_devices(tmp_path):
    with ExitStack() as stack:
        founder = prepare_founder(stack, tmp_path / "founder", rounds=100_000)
        command, tickets = (
            ("fleet", "early", "rebooted", "never", "--listen", "127.0.0.1:0"),
            founder.folder / "tickets",
        )
        node = founder.start(*command)
        node.until("Training starts when 2 of the devices have joined")
        names = "early", "rebooted"
        folders = [prepare_device(tmp_path / name, n, tickets / f"{name}.ticket") for n, name in enumerate(names)]
        copy = prepare_device(tmp_path / "copy", 5, tickets / "early.ticket")

        node.kill()  # The devices start while the founder is down.
        early, rebooted = (start_device(stack, folder) for folder in folders)
        early.until("Could not reach the inviter .* Retrying")
        node = founder.start(*command)
        address = rebooted.until(r"started address (\S+)")[1]
        rebooted.until("round number 2 ")
        assert "already been used with a different key" in start_device(stack, copy).ends(1)
        node.until("Rejected an attempt to use the invitation ticket for early")

        node.until("rebooted has joined")
        for process in (rebooted, node):
            process.kill()
        node, rebooted = founder.start(*command), start_device(stack, folders[1])
        node.until("2 of 3 devices have joined")
        assert rebooted.until(r"started address (\S+)")[1] == address
        rebooted.until(r"(?s)(round number \d+ merged \S+ included 2 .*){3}")
        assert [path.name for path in tickets.glob("*.ticket")] == ["never.ticket"]

        assert "The tickets of added and never are in tickets/" in founder("fleet", "added")
        added = start_device(stack, prepare_device(tmp_path / "added", 2, tickets / "added.ticket"))
        added.until(r"round number \d+ merged \S+ included 3 ")


def test_a_node_with_a_ticket_needs_no_more_memory_than_the_released_node(tmp_path):
    """Two nodes of each kind train in the same swarm. The new ones are measured in the run that uses their ticket."""
    with ExitStack() as stack:
        released = stack.enter_context(checkout(RELEASE_WITHOUT_TICKETS))
        for tree in (ROOT, released):  # Compiling a module on import would count as the node's memory.
            compileall.compile_dir(tree / "swarmp2p", quiet=1)
        for extension in ROOT.glob("swarmp2p/**/*.so"):
            shutil.copy(extension, released / extension.relative_to(ROOT))
        founder = prepare_founder(stack, tmp_path / "founder", rounds=12, initial=4)
        founder("python", released / "examples/node/learner.py", "genesis.safetensors")
        founder.start("fleet", "--devices", 4, "--listen", "127.0.0.1:0").until("are in tickets/")
        folders = {}
        for number in (1, 2):
            ticket = founder.folder / "tickets" / f"device-{number}.ticket"
            folders["new", number] = prepare_device(tmp_path / f"new-{number}", number, ticket)
            edit(folders["new", number] / "node.conf", "UNSCALED_MODEL=no", "UNSCALED_MODEL=yes")
            old = folders["released", number] = prepare_device(tmp_path / f"old-{number}", number, tree=released)
            address = founder("key", "new", "--home", old / "home").split()[1]
            founder("invite", address, "--max-weight", 1000, "--out", old / "invitation.json")
            shutil.copy(founder.folder / "swarm.toml", old)
        devices = {
            name: start_device(stack, folder, ROOT if name[0] == "new" else released)
            for name, folder in folders.items()
        }
        peaks, samples, deadline = {}, {name: [] for name in devices}, time.monotonic() + LIMIT
        while running := [name for name, device in devices.items() if device.process.poll() is None]:
            assert time.monotonic() < deadline, [device.said for device in devices.values()]
            for name in running:
                if memory := read_memory(devices[name]):
                    peaks[name] = memory[0]
                    if "round number 5 " in devices[name].said:
                        samples[name].append(memory[1])
            time.sleep(0.05)
        assert all("round number 12 " in device.ends() for device in devices.values())
    steady = {name: statistics.median(values) for name, values in samples.items()}
    for name in sorted(devices):
        print(f"{name[0]} node {name[1]}: peak {peaks[name]:.1f} MB, steady {steady[name]:.1f} MB")
    for sizes in (peaks, steady):
        assert max(sizes["new", 1], sizes["new", 2]) <= min(sizes["released", 1], sizes["released", 2])

"""A fleet of example nodes, each in its own process: joining with tickets, reboots, late devices and memory."""

import re
from contextlib import ExitStack
from pathlib import Path

from interop.acceptance.embedding.example_nodes import prepare_device, prepare_founder, start_device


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

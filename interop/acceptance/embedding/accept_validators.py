"""Apps and fleets whose members run the validators, and which finish after the founder's machine is destroyed."""

import json
import re
import shutil
import time
from contextlib import ExitStack

from safetensors.numpy import load_file, save_file

from interop.acceptance.embedding.hosts import firewalled_sites
from interop.support import embedded_app

ALL_VALIDATE = "continues without any 1"


def destroy(site, process, unplug):
    unplug(site.folder.name)  # No connection is closed in an orderly way.
    process.kill()
    shutil.rmtree(site.folder, ignore_errors=True)
    return time.monotonic()


def test_four_apps_finish_without_their_founder(tmp_path):
    with ExitStack() as stack:
        names = ["south", "east", "west"]
        sites, unplug = firewalled_sites(stack, tmp_path, ["north", *names], open_ports=["north", "south"])

        def start(name, *ticket, **options):
            (sites[name].folder / "hold").touch()
            options["listen"] = "0.0.0.0:4001"
            return sites[name].start("python", embedded_app.__file__, json.dumps(options), *ticket)

        founder = start("north", members=4, rounds=6, validators=True, grace=5, tickets=dict.fromkeys(names))
        tickets = {name: founder.until(rf"ticket {name} (\S+)\n")[1] for name in names}
        members = {name: start(name, ticket) for name, ticket in tickets.items()}
        for member in members.values():
            member.until("model 1")
            assert "would not survive" not in member.said
        destroyed_at = destroy(sites["north"], founder, unplug)
        members["east"].kill()
        members["east"] = start("east", tickets["east"])
        for name in names:
            (sites[name].folder / "hold").unlink()
        members["west"].until("model [2-6]")
        print(f"The next merge came after {time.monotonic() - destroyed_at:.0f} s.")
        outputs = [member.ends() for member in members.values()]
    print(*outputs, sep="\n")
    assert len({re.search(r"result 6 (\S+)", output)[1] for output in outputs}) == 1


def test_a_single_open_port_is_reported(tmp_path):
    with ExitStack() as stack:
        names = ["south", "east", "west"]
        sites, _ = firewalled_sites(stack, tmp_path, ["north", *names], open_ports=["north"])
        options = {"listen": "0.0.0.0:4001"}
        settings = options | {"members": 5, "validators": True, "tickets": dict.fromkeys(names)}
        founder = sites["north"].start("python", embedded_app.__file__, json.dumps(settings))
        for name in names:
            ticket = founder.until(rf"ticket {name} (\S+)\n")[1]
            sites[name].start("python", embedded_app.__file__, json.dumps(options), ticket)
        assert founder.says("would not survive the loss of founder")


def test_a_fleet_with_two_small_devices_finishes_without_its_founder(tmp_path):
    with ExitStack() as stack:
        names = ["small1", "small2", "big1", "big2", "big3"]
        sites, unplug = firewalled_sites(stack, tmp_path, ["founder", *names], open_ports=["founder", "big2"])
        folder = sites["founder"].folder
        save_file(embedded_app.Counter().weights, folder / "first.safetensors")
        (folder / "draft.toml").write_text(
            'model.file = "first.safetensors"\nmembers.initial = 5\nrounds = { max_rounds = 4, sync_interval = 1 }'
        )
        founder = sites["founder"].start("fleet", *names, "--validators", *(f"--seat={name}" for name in names[2:]))
        founder.until("are in tickets/")

        def start(name):
            words = (
                "embedded_app:Counter",
                "--ticket",
                "ticket",
                "--listen",
                "0.0.0.0:4001",
                "--export",
                "best.safetensors",
            )
            return sites[name].start("run", *words)

        devices = {}
        for name in names:  # The small devices join first, so their tickets' offers name no other seat.
            shutil.copy(folder / "tickets" / f"{name}.ticket", sites[name].folder / "ticket")
            shutil.copy(embedded_app.__file__, sites[name].folder)
            (sites[name].folder / "hold").touch()
            devices[name] = start(name)
            founder.until(f"{name} has joined")
        for device in devices.values():
            device.until("round number 1 ")
        founder.until(ALL_VALIDATE)
        destroyed_at = destroy(sites["founder"], founder, unplug)
        devices["small2"].kill()
        devices["small2"] = start("small2")
        for name in names:
            (sites[name].folder / "hold").unlink()
        devices["small1"].until("round number [2-9] ")
        print(f"The next merge came after {time.monotonic() - destroyed_at:.0f} s.")
        outputs = [device.ends() for device in devices.values()]
    print(*outputs, sep="\n")
    assert [load_file(sites[name].folder / "best.safetensors")["rounds"][0] for name in names] == [4] * 5
    assert re.search(r"round number [2-9] merged \S+ included 5 ", outputs[0])
    assert [(sites[name].folder / ".swarmp2p/validator").exists() for name in names] == [False] * 2 + [True] * 3

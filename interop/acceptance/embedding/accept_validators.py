"""Apps and fleets whose members run the validators, and which finish after the founder's machine is destroyed."""

import json
import re
import shutil
import time
from contextlib import ExitStack

import pytest
from safetensors.numpy import load_file, save_file

from interop.acceptance.embedding.hosts import firewalled_sites
from interop.support import embedded_app
from interop.support.cli_runner import wait_until
from swarmp2p import BlockingSwarmPeer, NotAMember
from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.peer.hosting import founder_contact
from swarmp2p.peer.hosting.membership import Membership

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


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_revoked_seat_that_the_chain_needs_is_handed_over_although_its_holder_has_asked(tmp_path, monkeypatch):
    """The holders ask the founder about their standing all the time, as they do after losing their link to it."""
    monkeypatch.setattr(Membership, "_find_doubt", lambda _: True)
    for name in ("DOUBT_CHECK_INTERVAL", "FIRST_INQUIRY_DELAY", "MAX_INQUIRY_DELAY"):
        monkeypatch.setattr(founder_contact, name, 0.5)

    def options(name):
        return {"home": tmp_path / name, "learner": embedded_app.Counter(), "listen": "127.0.0.1:0"}

    def wait_for_chain(condition):
        deadline = time.monotonic() + 90
        while not ((health := read_chain_health(tmp_path / "north")) and condition(health)):
            assert time.monotonic() < deadline, health
            time.sleep(0.2)

    with ExitStack() as stack:
        founder = stack.enter_context(
            BlockingSwarmPeer.create(metric="accuracy", **options("north"), members=5, validators=True)
        )
        tickets = {name: founder.ticket(name) for name in ("south", "east", "west")}
        others = [
            stack.enter_context(BlockingSwarmPeer.join(tickets[name], **options(name))) for name in ("east", "west")
        ]
        south = BlockingSwarmPeer.join(tickets["south"], **options("south")).start()
        stack.callback(south.close)
        wait_for_chain(lambda health: health.spare == 1)
        # The site with the lowest address takes the chain over, so it must be running.
        max(others, key=lambda peer: peer.address.lower()).close()
        wait_for_chain(lambda health: health.spare == 0)
        founder.revoke("south")
        for end in (south.run, south.close):
            with pytest.raises(NotAMember):
                end()
        wait_for_chain(lambda health: len(health.validators) == 1)


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_messages_name_the_validators_and_a_revoked_one_reports_no_outage(tmp_path, caplog):
    messages = {name: [] for name in ("north", "south", "east", "west")}

    def options(name):
        learner = embedded_app.Counter()
        return {
            "home": tmp_path / name,
            "learner": learner,
            "listen": "127.0.0.1:0",
            "on_message": messages[name].append,
        }

    with ExitStack() as stack:
        founder = stack.enter_context(
            BlockingSwarmPeer.create(metric="accuracy", **options("north"), members=5, validators=True)
        )
        south = BlockingSwarmPeer.join(founder.ticket("south"), **options("south")).start()
        stack.callback(south.close)
        for name in ("east", "west"):
            stack.enter_context(BlockingSwarmPeer.join(founder.ticket(name), **options(name)))
        summary = f"validators are east, founder, south and west. It {ALL_VALIDATE}"
        wait_until(lambda: all(summary in "".join(said) for said in messages.values()), lambda: str(messages))
        founder.revoke("south")
        for end in (south.run, south.close):
            with pytest.raises(NotAMember):
                end()
        assert [member.name for member in founder.members() if member.seat] == ["founder", "east", "west"]
        assert "has stopped" not in "".join(messages["south"])
        assert not re.search("waiting for validators|have not confirmed", caplog.text)
    assert "0x" not in messages["north"][0]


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

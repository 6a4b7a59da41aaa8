"""The commands of a founder, a light device and a reader."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from examples.node import start
from examples.node.learner import initial_model
from examples.node.simulate_readings import CSV_HEADER, readings
from swarmp2p import ConfigError, PeerUnreachable, load_weights
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import TicketFields, TicketKind
from swarmp2p.control.terms.draft import Draft
from swarmp2p.device import command
from swarmp2p.device.checking_in import CheckIn
from swarmp2p.fleet.light_tickets import expand_light_names
from swarmp2p.fleet.tickets import FleetTickets, TicketRequest
from swarmp2p.peer.devices.passes import read_device_tickets
from swarmp2p.peer.hosting.founder_records import FounderRecords
from tests.cli.in_process import swarmp2p
from tests.device.support import Shift

NODE = Path(__file__).parents[2] / "examples" / "node"


def healthy():
    return Shift(1)


@pytest.fixture
def founder(tmp_path, chain_url):
    """The directory of a running fleet with four light devices and a reader."""
    folder = tmp_path / "founder"
    folder.mkdir()
    (folder / "draft.toml").write_text((NODE / "draft.toml").read_text().replace("every = 300", "every = 7"))
    save_file(initial_model(), folder / "genesis.safetensors")
    words = ["fleet", "--light", "4", "--reader", "shop", "--home", "home", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(
        [sys.executable, "-m", "swarmp2p", *words, "--rpc", chain_url], cwd=folder, stdout=subprocess.PIPE, text=True
    ) as node:
        try:
            assert any(line.startswith("started") for line in node.stdout)
            yield folder
        finally:
            node.terminate()
            node.communicate()


def run_until_served(folder, *words):
    """Repeat a command as cron would. A gateway refuses devices until it has loaded its model."""
    return next(code for code in (swarmp2p(folder, *words) for _ in range(2000)) if code != command.TEMPORARY_FAILURE)


@pytest.mark.integration
def test_example_nodes_train_as_light_devices_until_the_founder_stops(founder, tmp_path, capsys, monkeypatch):
    def fleet(*words):
        assert swarmp2p(founder, "fleet", *words, "--home", "home") == 0
        return capsys.readouterr().out

    words = start.build_command(start.read_settings(NODE / "node.conf", {}), [])[1:]
    words[2] = "examples.node.learner:NewReadings"
    for number in (1, 2, 3):
        (device := tmp_path / str(number)).mkdir()
        (device / "readings.csv").write_text("\n".join([CSV_HEADER, *readings(number), ""]))
        shutil.copy(founder / "tickets" / f"light-{number}.ticket", device / "device.ticket")
        assert run_until_served(device, *words, "--once") == 0
        assert "uploaded the difference" in capsys.readouterr().out
    assert swarmp2p(founder, "status", "--home", "home", "--wait-merged", "1", "--json") == 0
    devices = json.loads(capsys.readouterr().out)["devices"]
    assert (devices["count"], devices["heard"], devices["unheard_names"], devices["readers"]) == (4, 3, ["light-4"], 1)

    export = ["export", "--home", "shop", "--latest"]
    assert run_until_served(tmp_path, *export, "--ticket", founder / "tickets" / "shop.ticket") == 0
    assert "round 1" in capsys.readouterr().out
    merged = load_file(tmp_path / "model.safetensors")
    assert merged["weight"].any()
    (tmp_path / "model.safetensors").write_text("my notes")
    assert swarmp2p(tmp_path, *export) == 1
    assert (tmp_path / "model.safetensors").read_text() == "my notes"

    old = (founder / "tickets" / "light-2.ticket").read_text()
    assert "Revoked light-1." in fleet("--revoke", "light-1", "--replace", "light-2")
    fleet("--light", "5")
    assert {path.stem for path in founder.glob("tickets/*.ticket")} == {"light-2", "light-4", "light-5"}
    assert (founder / "tickets" / "light-2.ticket").read_text() != old
    states = {words[0]: words[2] for line in fleet("--members").splitlines() if len(words := line.split()) > 2}
    assert [states[f"light-{number}"] for number in (1, 2, 3)] == ["revoked", "invited", "active"]

    words = ["run", "examples.node.learner:NewReadings", "--home", "home", "--keep-model", "kept.safetensors"]
    assert run_until_served(tmp_path / "1", *words, "--once") == 1
    assert "has revoked light-1" in capsys.readouterr().err
    assert swarmp2p(tmp_path / "3", *words, "--mdns") == 2

    delays = []

    def stop_after_two_check_ins(seconds):
        delays.append(seconds)
        if len(delays) == 2:
            assert "without an upload" in capsys.readouterr().out
            fleet("--stop")

    monkeypatch.setattr(command, "time", SimpleNamespace(sleep=stop_after_two_check_ins))
    monkeypatch.chdir(tmp_path / "3")
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert command.main(words) == 0
    assert "The training has ended" in capsys.readouterr().out
    assert all(delay >= 3.5 for delay in delays[:2])
    assert load_file("kept.safetensors")["weight"].any()
    np.testing.assert_equal(load_weights("home"), load_file("kept.safetensors"))


def test_a_device_backs_off_keeps_the_pace_and_ends_on_sigterm(tmp_path, monkeypatch, capsys):
    outcomes = [*[PeerUnreachable("Nobody answers.")] * 12, CheckIn(tmp_path, return_after=100), PeerUnreachable("")]
    delays = []

    def check_in(*_, **__):
        if not outcomes:
            os.kill(os.getpid(), signal.SIGTERM)
        if isinstance(outcome := outcomes.pop(0), Exception):
            raise outcome
        return outcome

    ticket = TicketFields(TicketKind.LIGHT_DEVICE, "a", bytes(16), Key.generate().public, 1, (("127.0.0.1", 1),))
    (tmp_path / "ticket").write_text(str(ticket))
    monkeypatch.setattr(command, "check_in", check_in)
    monkeypatch.setattr(command, "time", SimpleNamespace(sleep=delays.append))
    monkeypatch.setattr(sys, "path", [*sys.path])
    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(SystemExit) as ended:
        command.main(["run", f"{__name__}:healthy", "--ticket", str(tmp_path / "ticket"), "--home", str(tmp_path)])
    assert (ended.value.code, signal.getsignal(signal.SIGTERM)) == (0, handler)
    factors = np.divide(delays, [2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900, 900, 100, 2])
    assert 0.5 <= factors.min() < factors.max() <= 1.5
    assert capsys.readouterr().err.count("Nobody answers") == 12


def test_light_tickets_are_private_stay_the_same_and_share_no_name(tmp_path):
    with Home.open(tmp_path / "home", create=True) as home:
        key = home.key
    tickets = FleetTickets(tmp_path, home.path, lambda _: None)

    def issue(**options):
        tickets.store(tickets.plan(request := TicketRequest(**options)))
        tickets.store_light(request)
        tickets.write_files("kiosks", key, ["/ip4/127.0.0.1/tcp/4001"])
        return {path.stem: path.read_text() for path in tmp_path.glob("tickets/*.ticket")}

    first = issue(names=["west"], light=expand_light_names(["2", "17,lobby"]), readers=["shop"], max_weight=5)
    assert first.keys() == {"west", "light-1", "light-2", "17", "lobby", "shop"}
    assert (tmp_path / "tickets/lobby.ticket").stat().st_mode & 0o777 == 0o600
    stored = {ticket.name: ticket for ticket in read_device_tickets(home.path)}
    assert all(TicketFields.read(first[name]).secret == ticket.secret for name, ticket in stored.items())
    assert (stored["lobby"].max_weight, stored["shop"].max_weight) == (5, 0)

    FounderRecords(home.path, key).revoke(["light-1"])
    second = issue(light=expand_light_names(["2"]), renew=["lobby"])
    assert {name for name in first if second.get(name) != first[name]} == {"light-1", "lobby"}
    assert "light-1" not in second
    for options, message in [
        ({"light": ["West"]}, "is taken"),
        ({"light": ["shop"]}, "is taken"),
        ({"light": ["a", "A"]}, "is taken"),
        ({"names": ["Lobby"]}, "A light device or a reader has the name"),
        ({"light": ["../a"]}, "Invalid member name"),
        ({"light": ["lobby"], "max_weight": 9}, "applies only to new tickets"),
        ({"renew": ["light-1"]}, "--replace light-1"),
    ]:
        with pytest.raises(ConfigError, match=message):
            tickets.plan(TicketRequest(**options))


def test_too_many_members_point_to_light_devices(tmp_path, capsys):
    assert swarmp2p(tmp_path, "fleet", "--devices", "500", "--home", "home") == 2
    assert "--light 500" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="needs light devices"):
        Draft.read(None).with_arguments({"members": 500}).value("members")

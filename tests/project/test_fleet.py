"""Tickets for a fleet of devices. interop/acceptance/embedding/accept_fleet.py runs whole fleets."""

import re
import shutil
import stat
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from safetensors.numpy import save_file

from examples.node.learner import initial_model
from swarmp2p import BlockingSwarmPeer, ConfigError
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.roster_facts import Admission
from swarmp2p.fleet.founder import FleetNodeOptions, plan_fleet
from swarmp2p.fleet.tickets import FleetTickets, TicketRequest
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, current_unix_day
from swarmp2p.peer.hosting.membership_report import list_members, list_seats
from swarmp2p.peer.hosting.ticket_store import TicketStore
from tests.cli.in_process import swarmp2p
from tests.core.builders import collecting
from tests.project.inviter import TICKET, redeem_ticket_file

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
ROOT = Path(__file__).parents[2]
RELEASED_DEVICE = ROOT / "interop" / "released" / "device"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "fleet").mkdir()
    shutil.copy(ROOT / "examples" / "node" / "draft.toml", tmp_path / "fleet")
    save_file(initial_model(), tmp_path / "fleet" / "genesis.safetensors")
    return tmp_path / "fleet"


def redeem(ticket, device):
    device.mkdir(exist_ok=True)
    return redeem_ticket_file(ticket, device / "swarm.toml", device / "home", initial_model())


@pytest.mark.integration
def test_a_ticket_admits_one_key_once_and_devices_can_be_added(folder, tmp_path, chain_url, capsys, caplog):
    words = ["fleet", "--devices", "3", "--max-weight", "77", "--home", "home", "--listen", "127.0.0.1:0"]
    command = [sys.executable, "-m", "swarmp2p", *words, "--rpc", chain_url]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert any("Training starts when 2 of the devices" in line for line in node.stdout)
            first, second, _ = sorted((folder / "tickets").glob("*.ticket"))
            assert [stat.S_IMODE(path.stat().st_mode) for path in (first.parent, first)] == [0o700, 0o600]

            device = tmp_path / "one"
            invitation = redeem(first, device)
            assert Invitation.load(invitation).invite.max_weight == 77
            assert load_manifest(device / "swarm.toml").digest == load_manifest(folder / "swarm.toml").digest
            with pytest.raises(ConfigError, match="already been used with a different key"):
                redeem(first, tmp_path / "two")
            options = {"home": device / "home", "invitation": invitation, "listen": ["127.0.0.1:0"]}
            with BlockingSwarmPeer.open(device / "swarm.toml", learner=None, **options):
                assert any("device-1 has joined" in line for line in node.stdout)
            assert redeem(first, device) == redeem(tmp_path / "deleted.ticket", device) == invitation
            invitation.unlink()
            assert Invitation.load(redeem(first, device)).invite.term == 1  # Its own key gets a lost file again.

            revoked = Path(shutil.copy(second, tmp_path))
            assert swarmp2p(folder, "fleet", "press", "--renew", "device-2", "--home", "home") == 0
            assert "1 of 4 devices have joined" in capsys.readouterr().out
            assert not first.exists()
            with pytest.raises(ConfigError, match="has been revoked"):
                redeem(revoked, tmp_path / "two")
            redeem(second, tmp_path / "two")
            (folder / "tickets" / "press.ticket").chmod(0o644)
            redeem(folder / "tickets" / "press.ticket", tmp_path / "press")
            assert "Other users can read the ticket" in caplog.text

            (tmp_path / "foreign").write_text(str(replace(TICKET, for_device=True)))
            with pytest.raises(ConfigError, match="The ticket is not for the swarm in"):
                redeem(tmp_path / "foreign", tmp_path / "two")
            for arguments, message in [
                (["--renew", "device-1"], "that member has already joined"),
                (["lathe", "--announce", "a.example:1"], "--announce cannot be applied"),
                (["press", "--days", "3"], "--days applies only to new tickets"),
                ([], "is in use by another process"),
            ]:
                assert swarmp2p(folder, "fleet", *arguments, "--home", "home") == 1
                assert message in capsys.readouterr().err
        finally:
            node.kill()


@pytest.mark.parametrize(
    ("arguments", "addition", "message"),
    [
        ([], "", "A fleet needs 1 to 255 devices, but this one would have 0"),
        (["a", "A"], "", "Device names must be unique"),
        (["../a"], "", "Invalid member name"),
        (["a", "--renew", "b"], "", "no device has that name"),
        (["a", "b"], "[members]\ninitial = 3", "would wait for 3 devices, but the fleet has only 2"),
        (["a"], f'[members]\nfounders = ["0x{"12" * 20}"]', "Remove `founders`"),
        (["a"], '[program]\nfolder = "code"', "names a training script or a stake"),
    ],
)
def test_fleet_command_rejects_invalid_setups_before_founding(folder, capsys, arguments, addition, message):
    with (folder / "draft.toml").open("a") as draft:
        draft.write(addition)
    assert swarmp2p(folder, "fleet", *arguments, "--home", "home") == 1
    assert message in capsys.readouterr().err
    assert not (folder / "swarm.toml").exists()
    assert TicketStore(folder / "home").all() == {}


def test_an_expired_ticket_is_withdrawn_until_it_is_renewed(tmp_path):
    Home.open(tmp_path / "home").close()
    lines, store = [], TicketStore(tmp_path / "home")
    tickets = FleetTickets(tmp_path, tmp_path / "home", lines.append)

    def issue(request):
        tickets.store(tickets.plan(request))
        tickets.write_files("machines", Key.from_seed("founder"), ["/dns/founder.example/tcp/4001"])

    issue(TicketRequest(["a"], max_weight=5))
    old = store.put(replace(store.all()["a"], last_day=current_unix_day() - 1))
    issue(TicketRequest(["a"], max_weight=5))
    assert "The tickets of a have expired" in lines[-1]
    assert not (tmp_path / "tickets" / "a.ticket").exists()
    issue(TicketRequest(renew=["a"], ticket_days=400))
    ticket = InvitationTicket.read((tmp_path / "tickets" / "a.ticket").read_text())
    assert ticket.secret.hex() != old.secret
    assert ticket.last_day > old.last_day + 400
    assert store.all()["a"].max_weight == 5


def test_revoked_devices_do_not_count_toward_the_limit(tmp_path):
    with Home.open(tmp_path / "home") as home:
        records = FounderRecords(home.path, home.key)
    tickets = FleetTickets(tmp_path, home.path, lambda _: None)
    tickets.store(tickets.plan(TicketRequest(["lathe"])))
    others = TicketRequest([f"device-{number}" for number in range(255)])
    with pytest.raises(ConfigError, match="would have 256"):
        tickets.plan(others)
    records.revoke(["lathe"])
    assert len(tickets.plan(others)) == 256
    with pytest.raises(ConfigError, match=r"lathe: it has been revoked\..*--replace lathe"):
        tickets.plan(TicketRequest(renew=["lathe"]))


def test_new_devices_get_seats_until_there_are_four(tmp_path):
    def add(*names, **options):
        planned = tickets.plan(TicketRequest(names, **options), has_validators=True)
        tickets.store(planned)
        return [name for name, issued in planned.items() if issued.seat]

    with Home.open(tmp_path / "home") as home:
        tickets = FleetTickets(tmp_path, home.path, lambda _: None)
    assert add("a", "b") == ["a", "b"]
    assert add("guest", days=3) == ["a", "b"]
    assert add("c", "d") == ["a", "b", "c"]
    assert add("e", "f", seats=["f"]) == ["a", "b", "c", "f"]


@pytest.mark.parametrize("validators", [None, False])
def test_a_fleet_passes_on_the_choice_against_validators(folder, validators):
    options = FleetNodeOptions(validators=validators)
    arguments, _ = plan_fleet(folder, folder / "home", TicketRequest(["a"]), options, print)
    assert arguments.get("validators") is validators


def test_an_offer_of_a_seat_says_what_the_device_has_to_do(tmp_path):
    with Home.open(tmp_path / "home") as home:
        records = FounderRecords(home.path, home.key)
    for name, has_seat in ("lathe", False), ("press", True):
        records.sign(Admission(name, Key.generate().address, name, has_seat, 100, 90, True, 10, 100))
    messages = []
    FleetTickets(tmp_path, home.path, messages.append).offer_seats(["lathe", "press"])
    (message,) = messages
    assert re.search("seat to lathe\\. .*--allow-validator", message)


@pytest.mark.parametrize("has_validators", [False, True])
def test_seats_count_only_while_the_fleet_has_validators(tmp_path, has_validators):
    with Home.open(tmp_path / "home") as home:
        records = FounderRecords(home.path, home.key)
    press = Key.generate().address
    records.sign(Admission("press", press, "press", True, 100, 90, True, 10, 100))
    terms = SimpleNamespace(founders=[home.key.address], contract=bytes(20))
    members = list_members(
        records.roster.current, terms, replace(collecting(), members=()), 0, {}, has_validators=has_validators
    )
    assert [each.seat for each in members if each.name == "press"] == [has_validators]
    assert len(list_seats(records.roster.current, terms, has_validators=has_validators)) == 2 * has_validators


@pytest.mark.integration
@pytest.mark.parametrize("has_draft", [False, True])
def test_a_fleet_that_starts_from_its_trial_counts_its_devices_again(folder, chain_url, has_draft):
    def plan(devices, **options):
        request = TicketRequest([f"device-{number}" for number in range(devices)])
        return plan_fleet(folder, folder / "home", request, FleetNodeOptions(**options), print)[0]

    BlockingSwarmPeer.create(learner=None, **plan(3, listen=["127.0.0.1:0"], rpc=[chain_url])).start().close()
    if not has_draft:
        (folder / "draft.toml").unlink()
    assert "members" not in plan(3, experiment="production", start_from="default")
    assert plan(10, experiment="production", start_from="default")["members"] == 6
    if has_draft:  # The draft's own number applies, and a move lowers it if devices have gone since.
        with (folder / "draft.toml").open("a") as draft:
            draft.write("[members]\ninitial = 4\n")
        for devices in (3, 10):
            assert "members" not in plan(devices, experiment="production", start_from="default")


@pytest.mark.integration
def test_a_resumed_fleet_warns_of_changes_that_need_a_new_experiment(folder, chain_url, caplog):
    def warnings(experiment=None):
        caplog.clear()
        plan_fleet(folder, folder / "home", request, FleetNodeOptions(experiment=experiment), print)
        return "\n".join(caplog.messages)

    request, draft, model = TicketRequest(["a", "b", "c"]), folder / "draft.toml", folder / "genesis.safetensors"
    draft.write_text('model.file = "genesis.safetensors"\nrounds.max_rounds = 5\n')
    node = FleetNodeOptions(listen=["127.0.0.1:0"], rpc=[chain_url])
    arguments, _ = plan_fleet(folder, folder / "home", request, node, print)
    BlockingSwarmPeer.create(learner=None, **arguments).start().close()
    assert warnings() == ""

    save_file({name: tensor + 1 for name, tensor in initial_model().items()}, model)
    assert re.search(r"`model\.file`.*--experiment", warnings())
    assert warnings("default") == warnings()
    assert warnings("wider") == ""

    save_file(initial_model(), model)
    draft.write_text(draft.read_text().replace("5", "9") + "rounds.sync_interval = 7\n")
    assert re.search(r"`rounds\.sync_interval` in the draft is 7[^;]*--experiment.*--start-from default$", warnings())
    for file in (model, draft):
        file.unlink()
        assert warnings() == ""


def test_a_ticket_of_the_wrong_kind_is_refused_before_it_is_used(tmp_path, capsys):
    device_ticket = str(replace(TICKET, for_device=True))
    (tmp_path / "partner.ticket").write_text(str(TICKET))
    run = "run", "--home", "home", "learner:MachineState", "--ticket"
    for arguments, code, message in [
        ((*run, "partner.ticket"), 1, "is for a partner site"),
        ((*run, device_ticket), 1, "--ticket takes a file and not the ticket itself"),
        ((*run, "missing.ticket"), 1, "Cannot read the ticket file missing.ticket"),
        ((*run, "partner.ticket", "--invitation", "a.json"), 2, "cannot be used with --invitation"),
        (("run", "--ticket", "partner.ticket"), 2, "--ticket requires MODULE:LEARNER"),
        (("accept", device_ticket), 1, "This ticket is for a device of a fleet"),
    ]:
        assert swarmp2p(tmp_path, *arguments) == code
        error = capsys.readouterr().err
        assert message in error
        assert device_ticket not in error
    assert [path.name for path in tmp_path.iterdir()] == ["partner.ticket"]


def test_an_order_with_the_wrong_home_asks_for_the_founders(tmp_path, capsys):
    (tmp_path / "elsewhere").mkdir()
    assert swarmp2p(tmp_path, "fleet", "--stop", "--home", "elsewhere") == 1
    error = capsys.readouterr().err
    assert "elsewhere" in error
    assert "--home with which you started" in error
    assert "key new" not in error


def test_a_released_device_resumes_without_its_founder(tmp_path):
    device = shutil.copytree(RELEASED_DEVICE, tmp_path / "device")
    ticket = InvitationTicket.read((device / "device.ticket").read_text())
    assert (ticket.for_device, ticket.folder) == (True, "machines")
    assert load_manifest(device / "swarm.toml").founders == (ticket.address,)
    assert Invitation.load(redeem(device / "device.ticket", device)).invite.max_weight == 1_000_000

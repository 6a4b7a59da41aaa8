"""The warning about the founder's files on a device."""

import hashlib
import shutil
from dataclasses import replace

import pytest

from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.state_files import save_command_state
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.project.diagnostics.secrets_check import check_device_secrets
from tests.control.terms.manifest_support import MINIMAL

FOUNDER = Key.from_seed("founder")


def write_ticket(path, number, founder=FOUNDER):
    ticket = InvitationTicket("fleet", bytes([number]) * 16, founder.public, 1, (("127.0.0.1", 1),), for_device=True)
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"{ticket}\n")


def warnings(folder, home="home"):
    manifest = replace(parse_manifest(MINIMAL), founders=(FOUNDER.address,))
    results = list(check_device_secrets(manifest, folder, folder / home))
    assert not any(result.mends for result in results), "a warning does not fail the command"
    return [str(result) for result in results]


@pytest.fixture(params=["joined", "not joined yet"])
def device(tmp_path, request):
    write_ticket(tmp_path / "device.ticket", 1)
    if request.param == "joined":
        save_key(Key.generate(), tmp_path / "home/key")
        save_command_state(tmp_path / "home/device.json", {"ticket": hashlib.sha256(bytes([1]) * 16).hexdigest()})
    return tmp_path


def test_a_device_with_its_own_ticket_and_unrelated_files_gets_no_warning(device):
    write_ticket(device / "tickets/copy.ticket", 1)
    write_ticket(device / "tickets/other-swarm.ticket", 2, Key.generate())
    (device / "tickets/notes.ticket").write_bytes(b"\xff not a ticket")
    save_key(Key.generate(), device / "other/key")
    (device / "key").write_text("{}")
    assert warnings(device) == []


@pytest.mark.parametrize("key", [FOUNDER.secret.hex(), f'{{"address": "{FOUNDER.address.hex()}"}}'])
def test_a_copy_of_the_founders_directory_is_named(device, key):
    (device / "founder").mkdir()
    (device / "founder/key").write_text(key)
    write_ticket(device / "tickets/device-2.ticket", 2)
    about_key, about_tickets = warnings(device)
    assert about_key.startswith("warn")
    assert str(device / "founder") in about_key
    assert "device-2.ticket" in about_tickets
    assert "device.ticket" not in about_tickets
    assert warnings(device, home="founder") == []


def test_members_that_share_a_directory_without_tickets_get_no_warning(device):
    save_key(FOUNDER, device / "alice/key")
    (device / "device.ticket").unlink()
    shutil.rmtree(device / "home", ignore_errors=True)
    assert warnings(device) == []

"""The files in interop/released/light_devices still open."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from swarmp2p.apps.gateway.memory import GatewayMemory
from swarmp2p.common.identity import Key
from swarmp2p.device.differences import decode_difference
from swarmp2p.device.home import DeviceHome
from swarmp2p.peer.devices.activity import Contact, read_contacts
from swarmp2p.peer.devices.passes import DeviceTickets, read_signed_pass
from tests.device.support import expected_step

ARCHIVE = Path(__file__).parents[2] / "interop/released/light_devices/1"


def test_a_device_its_founder_and_its_gateway_continue(tmp_path):
    folder = shutil.copytree(ARCHIVE, tmp_path / "copy")
    with closing(DeviceHome(folder, None)) as home, closing(DeviceTickets(folder)) as tickets:
        address = Key(home.secret).address
        stored = read_signed_pass(home.load("pass"), Key.from_seed("founder").address, address)
        assert tickets.trade(home.ticket.secret, address, 0) == stored
        assert decode_difference(home.load("upload").payload, 4) == pytest.approx(5)
    with closing(GatewayMemory(folder / "gateway.sqlite", 4, 1000)) as memory:
        assert memory.take_step("next").change == pytest.approx(expected_step(memory=2, news=3 - 2, fresh=3))


def test_the_record_of_check_ins_opens(tmp_path):
    shutil.copy(ARCHIVE / "device-activity.sqlite", tmp_path)
    assert read_contacts(tmp_path) == [Contact("ab" * 32, "kiosk", True, bytes(20), 10, 12, True)]

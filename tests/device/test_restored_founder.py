"""Readers at a founder whose home is older than their tickets or their revocations."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest

from interop.support.cli_runner import wait_until
from swarmp2p import BlockingSwarmPeer, InvitationRefused, check_in
from swarmp2p.peer.devices import desk
from swarmp2p.peer.devices.overview import list_devices
from swarmp2p.peer.devices.passes import DEVICE_TICKETS_FILE
from swarmp2p.peer.hosting import roster_exchange
from tests.device.support import Shift, found_gateway

pytestmark = pytest.mark.integration


def test_a_reader_whose_ticket_the_founder_has_lost_is_listed_and_can_be_revoked(tmp_path):
    home = tmp_path / "founder"
    with found_gateway(home, Shift(1), every=86_400) as founder:
        next(founder.models("latest"))
        check_in(founder.reader_ticket("shop"), home=tmp_path / "shop")
    for path in home.glob(f"{DEVICE_TICKETS_FILE}*"):
        path.unlink()
    with BlockingSwarmPeer.create(home=home, learner=Shift(1)) as founder:
        founder.reader_ticket("office")
        assert [device.name for device in list_devices(home, (), {}, time.time())] == ["office", "shop"]
        founder.revoke("shop")
        with pytest.raises(InvitationRefused, match="has revoked shop"):
            check_in(home=tmp_path / "shop")


def test_a_restored_founder_serves_no_reader_whose_revocation_a_member_knows(tmp_path, monkeypatch):
    monkeypatch.setattr(desk, "ROSTER_TIMEOUT", 55)
    monkeypatch.setattr(roster_exchange, "CATCH_UP_TIMEOUT", 55)
    home = tmp_path / "founder"
    with found_gateway(home, Shift(1), members=2, every=86_400) as founder:
        open_member = partial(
            BlockingSwarmPeer.join, founder.ticket("south"), home=tmp_path / "south", listen="127.0.0.1:0"
        )
        with open_member(learner=Shift(2)):
            next(founder.models("latest"))
            check_in(founder.reader_ticket("shop"), home=tmp_path / "shop")
            shutil.copy(home / "roster.json", tmp_path / "backup.json")
            founder.revoke("shop")
            wait_until(lambda: "shop" in (tmp_path / "south" / "roster.json").read_text(), limit=60)
    shutil.copy(tmp_path / "backup.json", home / "roster.json")
    with BlockingSwarmPeer.create(home=home, learner=Shift(1)), ThreadPoolExecutor() as pool:
        download = pool.submit(check_in, home=tmp_path / "shop")
        assert not wait([download], timeout=0.5).done
        with open_member(learner=Shift(2)), pytest.raises(InvitationRefused, match="has revoked shop"):
            download.result()

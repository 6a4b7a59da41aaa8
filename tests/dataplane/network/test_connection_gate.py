"""Who may connect to a host after the security handshake."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from libp2p.peer.id import ID
from libp2p.transport.exceptions import SecurityUpgradeFailure

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network import libp2p_patches
from swarmp2p.dataplane.network.libp2p_patches import ConnectionGate
from swarmp2p.dataplane.network.peer_ids import peer_id_of

KEYS = [Key.from_seed(f"gate {number}") for number in range(3)]
MEMBER, VISITOR, STRANGER = (peer_id_of(key.public) for key in KEYS)


@pytest.fixture
def gate(monkeypatch):
    monkeypatch.setattr(libp2p_patches, "enable_keepalive", Mock())
    monkeypatch.setattr(libp2p_patches, "Session", Mock())
    gate = ConnectionGate()
    gate.members = frozenset([KEYS[0].address])
    return gate


async def connects(gate, peer_id, *, is_outbound=False):
    """Return whether the gate keeps a connection whose handshake has proven `peer_id`."""
    secured = Mock(get_remote_peer=lambda: peer_id, close=AsyncMock())
    upgrader = SimpleNamespace(upgrade_security=AsyncMock(return_value=secured))
    gate.install(upgrader)
    try:
        await upgrader.upgrade_security(Mock(stream=SimpleNamespace(stream=None)), is_outbound)
    except SecurityUpgradeFailure:
        secured.close.assert_awaited_once()
        return False
    return True


async def test_only_members_and_dialed_guests_connect_by_default(gate):
    gate.guests.add(VISITOR)
    assert await connects(gate, MEMBER)
    assert await connects(gate, VISITOR, is_outbound=True)
    assert not await connects(gate, STRANGER)
    assert [gate.admits(each) for each in (MEMBER, VISITOR, STRANGER)] == [True, True, False]
    assert (gate.refused, gate.inbound_peers) == (1, {MEMBER})


async def test_without_a_list_of_members_any_account_is_one(gate):
    gate.members = None
    assert gate.is_member(STRANGER)
    assert not gate.is_member(ID(b"no account"))


async def test_a_visitors_slot_is_reserved_for_ten_seconds(gate, mock_clock):
    gate.max_visitors = 1
    assert await connects(gate, VISITOR)
    assert await connects(gate, VISITOR)
    assert await connects(gate, MEMBER)
    mock_clock.jump(9.5)
    assert not await connects(gate, STRANGER)
    mock_clock.jump(0.5)
    assert await connects(gate, STRANGER)
    assert (gate.admits(VISITOR), gate.admits(STRANGER)) == (False, True)
    assert gate.inbound_peers == {MEMBER, STRANGER}


async def test_a_connected_visitor_keeps_its_slot_until_it_disconnects(gate, mock_clock):
    gate.max_visitors = 1
    assert await connects(gate, VISITOR)
    gate.mark_connected(VISITOR)
    gate.is_connected = lambda peer_id: peer_id == VISITOR
    assert not await connects(gate, STRANGER)
    gate.is_connected = lambda peer_id: False
    assert await connects(gate, STRANGER)

"""A founder is warned about tickets that no other machine can use, unless it has asked for them."""

import pytest

from swarmp2p.dataplane.network import addresses
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from tests.project.inviter import INVITER


@pytest.mark.parametrize(
    ("settings", "host", "warnings"),
    [
        ({"listen": ["[::]:4001"]}, "::1", 1),
        ({"listen": ["[::1]:4001"]}, "::1", 0),
        ({"listen": ["127.0.0.1:4001"]}, "127.0.0.1", 0),
        ({"listen": ["[::]:4001"], "announce": ["localhost:4001"]}, "localhost", 0),
        ({}, "192.0.2.1", 0),
        ({}, "127.0.0.1", 0),
    ],
)
def test_on_a_machine_with_only_ipv4(tmp_path, monkeypatch, caplog, settings, host, warnings):
    monkeypatch.setattr(addresses, "_non_loopback_ip_addresses", lambda family: ["192.0.2.1"] * (family == "ip4"))
    NodeSettings(**settings).save(tmp_path)
    for name in ("south", "east"):
        IssuedInvitationTicket(name, 30, 100).ticket("swarm", INVITER, [(host, 4001)], tmp_path)
    assert (
        sum("[::1]:4001" in text and "0.0.0.0" in text for text in caplog.messages) == len(caplog.messages) == warnings
    )

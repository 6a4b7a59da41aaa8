"""swarmp2p reads and writes the tickets and relay strings of tickets.json."""

from typing import Any

import pytest

from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.relay_access import RelayString
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from tests.vectors import each_case, read_vectors

VECTORS = read_vectors("tickets")


def _endpoints(case: dict[str, Any]) -> tuple[tuple[str, int], ...]:
    return tuple((endpoint["host"], endpoint["port"]) for endpoint in case["endpoints"])


@each_case(VECTORS["tickets"])
def test_ticket_is_read_and_written(case: dict[str, Any]) -> None:
    ticket = InvitationTicket(
        folder=case["folder"],
        secret=bytes.fromhex(case["secret"]),
        inviter=bytes.fromhex(case["inviter"]),
        last_day=case["last_day"],
        endpoints=_endpoints(case),
        consortium=case["consortium"] and bytes.fromhex(case["consortium"]),
        for_device=case["version"] == 130,
        relays=tuple(RelayPass.from_bytes(bytes.fromhex(data)) for data in case["passes"]),
    )
    assert InvitationTicket.read(case["text"]) == ticket
    assert str(ticket) == case["text"]
    assert ticket.address.hex() == case["inviter_address"]


def test_proofs() -> None:
    for case in VECTORS["proofs"]:
        assert ticket_possession_hmac(bytes.fromhex(case["secret"]), bytes.fromhex(case["holder"])) == case["proof"]


def test_relay_strings_and_passes() -> None:
    for case in VECTORS["relays"]:
        relay = RelayString(bytes.fromhex(case["address"]), _endpoints(case), bytes.fromhex(case["secret"]))
        assert RelayString.find_all(case["text"]) == [RelayString.parse(case["text"])] == [relay]
        assert str(relay) == case["text"]
        assert relay.pass_for(bytes.fromhex(case["founder"])).to_bytes().hex() == case["pass"]


@pytest.mark.parametrize("name", VECTORS["refused_tickets"])
def test_invalid_ticket_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="ticket"):
        InvitationTicket.read(VECTORS["refused_tickets"][name])


@pytest.mark.parametrize("name", VECTORS["refused_relays"])
def test_invalid_relay_string_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="relay"):
        RelayString.find_all(VECTORS["refused_relays"][name])

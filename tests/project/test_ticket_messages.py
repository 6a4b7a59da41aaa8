"""Both sides of a ticket refuse a malformed message with an ordinary error."""

import json
from contextlib import suppress
from dataclasses import fields, replace
from itertools import product
from unittest.mock import AsyncMock

import pytest

from swarmp2p.common.home import generate_and_save_member_key, key_of
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.messages import Invite
from swarmp2p.core.version import PROTOCOL
from swarmp2p.peer.hosting import joining
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_messages import FILE_DOWNLOAD_ROUTE, MEMBERSHIP_OFFER_ROUTE, MembershipOffer
from swarmp2p.peer.hosting.ticket_server import TicketServer
from swarmp2p.peer.hosting.ticket_store import TicketStore
from swarmp2p.testing.local_swarm import local_draft
from tests.project.inviter import declining, redeem_ticket_file

HOLDER, FOUNDER = Key.from_seed("holder"), Key.from_seed("founder")
MALFORMED = [float("inf"), float("nan"), -1, 10**99, 10**400, "\ud800", "é", [1], [[], []], ["\ud800"], {"model": 1}]
OFFER_FIELDS = [spec.name for spec in fields(MembershipOffer)]


async def status_of(server, inviter, route, **request):
    body = json.dumps({"revision": 1, "proof": ticket_possession_hmac(inviter.ticket.secret, HOLDER.address)} | request)
    return (await server.answer(HOLDER.address, route, body.encode()))[0]


@pytest.mark.integration
@pytest.mark.parametrize("for_devices", [False, True])
async def test_malformed_request_is_answered_with_400(inviter, for_devices):
    home, draft = inviter.home, inviter.desk.current_draft()
    server = (
        TicketServer(inviter.folder / "swarm.toml", home.path, home.key, draft, print) if for_devices else inviter.desk
    )
    for name, value in product(["proof", "yes", "declined", "agreement", "invitations"], MALFORMED):
        assert await status_of(server, inviter, MEMBERSHIP_OFFER_ROUTE, **{name: value}) == 400
    assert await status_of(server, inviter, b"/ticket/other") == 400
    assert TicketStore(home.path).all()["sued"] == inviter.issued
    piece = {"file": "model", "at": 0}
    for name, value in product(piece, MALFORMED):
        assert await status_of(server, inviter, FILE_DOWNLOAD_ROUTE, **piece | {name: value}) == 400
    assert await status_of(server, inviter, FILE_DOWNLOAD_ROUTE, **piece) == (400 if for_devices else 200)
    assert await status_of(server, inviter, MEMBERSHIP_OFFER_ROUTE, field_of_a_later_release=1) == 200


@pytest.mark.integration
async def test_agreement_needs_the_ticket_holders_own_signature(inviter):
    await status_of(inviter.desk, inviter, MEMBERSHIP_OFFER_ROUTE)
    draft = inviter.desk.current_draft()
    other, own = (agree(draft, key).signature.hex() for key in (inviter.home.key, HOLDER))
    for rest, expected in [([], 400), (["00" * 65], 400), ([other], 400), ([own, "padding"], 400), ([own], 200)]:
        status = await status_of(inviter.desk, inviter, MEMBERSHIP_OFFER_ROUTE, agreement=[str(draft.cid), *rest])
        assert (status, inviter.has_agreement()) == (expected, expected == 200)


@pytest.mark.integration
def test_malformed_offer_ends_accept_with_a_config_error(inviter, tmp_path):
    for name, value in product(OFFER_FIELDS, MALFORMED):
        inviter.alter = lambda offer, change={name: value}: offer.update(change)
        with pytest.raises(ConfigError) as refusal:
            inviter.accept(tmp_path / "sued", declining())
        assert refusal.type is ConfigError or (name, value) == ("you", "é")


@pytest.fixture
def redeem(tmp_path, monkeypatch):
    """A function that redeems a device ticket, whose founder sends its own local settings and the given fields."""
    ticket = InvitationTicket("fleet", bytes(16), FOUNDER.public, 60_000, (("founder.example", 1),), for_device=True)
    (tmp_path / "ticket").write_text(str(ticket))
    generate_and_save_member_key(tmp_path / "me")
    terms = local_draft((FOUNDER.address,), 4, 5, ()).with_genesis(b"m" * 32, 1000, b"s" * 32)
    terms = manifest_with_founder_signatures(terms, [agree(terms, FOUNDER)]).with_contract(1, b"c" * 20)
    terms = replace(terms, settings=PeerSettings(sign_invitations=9, max_gas_price=1e9, keep_rounds=9))
    invitation = Invitation(1, terms.contract, Invite(key_of(tmp_path / "me").address, 0, 1, 1, 0, bytes(32), 1))
    offer = {"terms": render(terms), "you": "a", "names": {}, "days": 1, "max_weight": 1, "protocol": PROTOCOL}
    offer["files"] = {"header": [0, ""]}
    monkeypatch.setattr(joining, "_download_schema", AsyncMock())
    monkeypatch.setattr(joining, "require_learner_fits", AsyncMock())

    def run(**changes):
        body = json.dumps(offer | {"invitations": [invitation.to_json()]} | changes).encode()
        monkeypatch.setattr(TicketClient, "ask", AsyncMock(return_value=body))
        (tmp_path / "swarm.toml").unlink(missing_ok=True)
        redeem_ticket_file(tmp_path / "ticket", tmp_path / "swarm.toml", tmp_path / "me", {})
        return load_manifest(tmp_path / "swarm.toml")

    return run


def test_device_ignores_the_founders_local_settings(redeem):
    assert redeem().settings == PeerSettings()


@pytest.mark.integration
def test_malformed_offer_does_not_crash_a_device(redeem):
    for name, value in product(OFFER_FIELDS, [*MALFORMED, None, ["{}"]]):
        with suppress(SwarmError):
            redeem(**{name: value})

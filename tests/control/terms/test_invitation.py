"""Parsing and verification of invitations."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload, verify_invitation
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.errors import InvitationRefused
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import Status, bitmap_of
from tests.control.chain.swarm_on_chain import config

NOW = 1_800_000_000.0
DOMAIN = b"\x0d" * 32
CONTRACT = b"\x0c" * 20
KEYS = [Key.from_seed(f"invitation {number}") for number in range(6)]
ME = KEYS[5]
CONFIG = config([key.address for key in KEYS[:3]], k_invite=2)


def _view(*members: Key) -> View:
    from swarmp2p.control.chain.abi_codec import decode_contract_state
    from tests.control.chain.fake_node import empty_state

    entries = tuple(
        Member(i, key.address, Status.ACTIVE, 0, 100, 2**40 - 1, 0, 0, 1, bytes(32)) for i, key in enumerate(members)
    )
    voters = bitmap_of(entry.index for entry in entries)
    return replace(decode_contract_state(empty_state()), members=entries, voters=voters)


def _invitation(*signers: Key, **changes: Any) -> Invitation:
    invite = Invite(ME.address, 0, 100, int(NOW) + 1000, 0, CONFIG.purpose, int(NOW) + 100)
    invitation = Invitation(31415, CONTRACT, replace(invite, **changes))
    for signer in signers:
        invitation = invitation.signed(signer, DOMAIN)
    return invitation


def entry(status: Status = Status.NONE, term: int = 0) -> Member:
    """What the contract says of ME."""
    return Member(0, ME.address, status, 0, 0, 0, 0, 0, term, bytes(32))


def _verify(invitation: Invitation, view: View | None = None, **changes: Any) -> Any:
    arguments: dict[str, Any] = {
        "chain_id": 31415, "contract": CONTRACT, "domain": DOMAIN, "config": CONFIG, "view": view or _view(),
        "me": entry(), "now": NOW, **changes,
    }  # fmt: skip
    return verify_invitation(invitation, **arguments)


def test_invitation_needs_enough_founders_or_a_member_majority() -> None:
    assert len(_verify(_invitation(KEYS[0], KEYS[2]))) == 2
    # A duplicate signature counts once.
    with pytest.raises(InvitationRefused, match="it has 1 from founders"):
        _verify(_invitation(KEYS[0], KEYS[0]))
    with pytest.raises(InvitationRefused, match="it has 0 from founders"):
        _verify(_invitation())
    members = _view(KEYS[0], KEYS[3], KEYS[4])
    assert len(_verify(_invitation(KEYS[3], KEYS[4]), members)) == 2
    with pytest.raises(InvitationRefused, match="more than half of the 4"):
        _verify(_invitation(KEYS[3], KEYS[4]), _view(KEYS[0], KEYS[1], KEYS[3], KEYS[4]))


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"invitee": KEYS[1].address}, "is for the account 0x"),
        ({"purpose": b"\x99" * 32}, "does not match the swarm's purpose"),
        ({"deadline": int(NOW) - 1}, "The invitation has expired"),
        ({"expires": int(NOW) - 1}, "membership period that the invitation grants has already ended"),
        ({"term": 1}, "has already been used"),
    ],
)
def test_invalid_invitation_terms_are_rejected(changes: dict[str, Any], says: str) -> None:
    with pytest.raises(InvitationRefused, match=says) as caught:
        _verify(_invitation(KEYS[0], KEYS[1], **changes))
    assert caught.value.hint


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"chain_id": 1}, "on chain 31415"),
        ({"contract": b"\x01" * 20}, "is for a different swarm"),
        ({"domain": bytes(32)}, "founders"),
    ],
)
def test_invitation_for_another_swarm_is_rejected(arguments: dict[str, Any], says: str) -> None:
    with pytest.raises(InvitationRefused, match=says):
        _verify(_invitation(KEYS[0], KEYS[1]), **arguments)


def test_tampered_invitation_or_signature_is_rejected() -> None:
    signed = _invitation(KEYS[0], KEYS[1])
    with pytest.raises(InvitationRefused):
        _verify(replace(signed, body=replace(signed.invite, max_weight=10**9)))
    damaged = replace(signed, signatures=(signed.signatures[0][:-1] + b"\x00", signed.signatures[1]))
    with pytest.raises(InvitationRefused, match="forged or corrupted"):
        _verify(damaged)


def test_invitation_for_a_former_member_uses_its_next_term() -> None:
    again = new_invitation_payload(entry(term=3), CONFIG.purpose, 5, 10, 10, stake=7)
    assert (again.term, again.invitee, again.max_weight, again.stake) == (3, ME.address, 5, 7)


def test_expelled_member_cannot_use_an_invitation() -> None:
    with pytest.raises(InvitationRefused, match="vote acquit"):
        _verify(_invitation(KEYS[0], KEYS[1]), me=entry(Status.BARRED))


def test_invitation_file_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "invitation.json"
    invitation = _invitation(KEYS[0], KEYS[1])
    invitation.save(path)
    assert Invitation.load(path) == invitation
    with pytest.raises(InvitationRefused, match="Could not read"):
        Invitation.load(tmp_path / "none.json")


_values: st.SearchStrategy[Any] = st.none() | st.text() | st.booleans() | st.just([1]) | st.just({})


@given(st.sampled_from(["version", "chain_id", "contract", "invite", "signatures", "more"]), _values)
def test_malformed_top_level_fields_are_rejected(key: str, value: Any) -> None:
    body = json.loads(_invitation(KEYS[0]).to_json())
    body[key] = value
    with pytest.raises(InvitationRefused):
        Invitation.from_json(json.dumps(body))


_fields = st.sampled_from(["invitee", "purpose", "term", "max_weight", "expires", "stake", "deadline"])


@given(_fields, st.sampled_from([None, -1, 2**200, "0x", 1.5, True, []]))
def test_malformed_invite_fields_are_rejected(key: str, value: Any) -> None:
    body = json.loads(_invitation(KEYS[0]).to_json())
    body["invite"][key] = value
    with pytest.raises(InvitationRefused, match="could not be parsed as an invitation"):
        Invitation.from_json(json.dumps(body))


@given(st.binary(max_size=100))
def test_garbage_is_refused(data: bytes) -> None:
    with pytest.raises(InvitationRefused):
        Invitation.from_json(data)


def test_json_syntax_error_names_the_line() -> None:
    malformed = _invitation(KEYS[0]).to_json().replace('"signatures"', 'signatures"')
    line = malformed[: malformed.index('signatures"')].count("\n") + 1
    with pytest.raises(
        InvitationRefused, match=f"an invitation: line {line} is not valid JSON. Ask the person who invited you"
    ):
        Invitation.from_json(malformed)


def test_trainer_must_leave_before_becoming_an_observer() -> None:
    only = _invitation(KEYS[0], KEYS[2], max_weight=0, term=1)
    for me in (entry(term=1), entry(Status.IDLE, 1)):  # it has left; it observes already
        assert len(_verify(only, me=me)) == 2
    with pytest.raises(InvitationRefused, match=r"is for an observer.*Run `swarmp2p leave` before"):
        _verify(only, me=replace(entry(Status.IDLE, 1), max_weight=7))

"""Both sides of each limit on an invitation."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.invitation import (
    Invitation,
    describe_invite,
    new_invitation,
    new_invitation_payload,
    require_enough_inviter_signatures,
    verify_invitation,
)
from swarmp2p.core.errors import ConfigError, InvitationRefused
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import NO_DIGEST, Status
from tests.core.builders import CONFIG, collecting, member

KEYS = [Key.from_seed(f"voter {number}") for number in range(4)]
CONTRACT = b"c" * 20
DOMAIN = b"d" * 32
NOW = 1000
NEWCOMER = member(9, status=Status.NONE, term=0)
INVITE = Invite(NEWCOMER.address, 0, 10, NOW, 0, NO_DIGEST, NOW)
VIEW = collecting(members=tuple(member(index, owner=key.address, expires=NOW) for index, key in enumerate(KEYS)))


def signed_by(signers, **changes):
    invitation = Invitation(1, CONTRACT, replace(INVITE, **changes))
    for key in signers:
        invitation = invitation.signed(key, DOMAIN)
    return invitation


def verify(me, **changes):
    invitation = signed_by(KEYS, **changes)
    return verify_invitation(
        invitation, chain_id=1, contract=CONTRACT, domain=DOMAIN, config=CONFIG, view=VIEW, me=me, now=NOW
    )


@pytest.mark.parametrize(
    ("me", "changes"),
    [
        (NEWCOMER, {}),
        (NEWCOMER, {"max_weight": 0}),
        (member(9), {"term": 1, "max_weight": 1}),
        (member(9, max_weight=0), {"term": 1, "max_weight": 0}),
    ],
)
def test_joining_and_renewing_are_possible_until_the_last_second(me, changes):
    assert len(verify(me, **changes)) == 4


@pytest.mark.parametrize(
    ("me", "changes", "reason"),
    [
        (NEWCOMER, {"deadline": 999}, "expired"),
        (NEWCOMER, {"expires": 999}, "ended"),
        (member(9), {}, "already a member"),
        (member(9, status=Status.NONE), {}, "earlier membership"),
        (member(9), {"term": 1, "max_weight": 0}, "observer"),
    ],
)
def test_a_late_used_or_demoting_invitation_is_refused(me, changes, reason):
    with pytest.raises(InvitationRefused, match=reason):
        verify(me, **changes)


@pytest.mark.parametrize(("voters", "now", "counted"), [(0b1101, NOW, 1), (0b0010, NOW, 1), (0b0111, NOW + 1, 0)])
def test_only_a_quorum_of_unexpired_voters_can_invite(voters, now, counted):
    invitation = signed_by(KEYS[1:3])
    assert require_enough_inviter_signatures(invitation, DOMAIN, CONFIG, replace(VIEW, voters=0b0111), NOW)
    with pytest.raises(InvitationRefused, match=f"{counted} from members"):
        require_enough_inviter_signatures(invitation, DOMAIN, CONFIG, replace(VIEW, voters=voters), now)


@pytest.mark.parametrize(
    ("name", "bits"), [("term", 24), ("max_weight", 32), ("expires", 40), ("stake", 128), ("deadline", 40)]
)
def test_each_number_must_fit_the_contracts_type(name, bits):
    largest = signed_by([], **{name: 2**bits - 1})
    assert Invitation.from_json(largest.to_json()) == largest
    with pytest.raises(InvitationRefused, match=name):
        Invitation.from_json(signed_by([], **{name: 2**bits}).to_json())


def draft(contracts, max_weight):
    manifest = SimpleNamespace(
        contracts=contracts, purpose_digest=NO_DIGEST, min_stake=5, chain_id=1, contract=CONTRACT
    )
    return new_invitation(manifest, NEWCOMER, max_weight=max_weight, days=2, now=NOW).invite


def test_a_new_invitation_can_be_used_for_thirty_days():
    assert draft(2, 1) == Invite(NEWCOMER.address, 0, 1, NOW + 172_800, 5, NO_DIGEST, NOW + 2_592_000)


def test_observers_can_be_invited_from_version_3_on():
    assert "observer" in describe_invite(draft(3, 0))
    with pytest.raises(ConfigError, match="observer"):
        draft(2, 0)


def test_a_signer_is_warned_of_a_stake_below_the_minimum():
    invite = new_invitation_payload(NEWCOMER, NO_DIGEST, 1, NOW, NOW)
    assert "LESS" in describe_invite(invite, min_stake=1)
    assert "LESS" not in describe_invite(invite)

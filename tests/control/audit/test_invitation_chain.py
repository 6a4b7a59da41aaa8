"""Verification of the chain of invitations from enrollment events alone."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.audit.invitation_chain import (
    find_signature_proven_member_accounts,
    find_uninvited_members,
    require_all_members_invited,
)
from swarmp2p.core.contract_events import EnrolCall, Enrolled, KeyNamed, NameKeyCall, SwarmContractEvent, UnseenCall
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import WrongChain
from swarmp2p.core.messages import Invite
from tests.core.builders import CONFIG

DOMAIN = b"\x0d" * 32
ANN, BOB, CYD, DAN, EVE, FAY = (Key.from_seed(name) for name in ("ann", "bob", "cyd", "dan", "eve", "fay"))
SWARM = replace(CONFIG, f=1, k_invite=2, founders=(ANN.address, BOB.address, CYD.address))


def enrolled(key: Key, *by: Key, node: Key | None = None) -> Enrolled:
    """`key` enrols with an invitation that these signed."""
    invite = Invite(key.address, 0, 10, 2**39, 0, SWARM.purpose, 2**39)
    signatures = tuple(each.sign(signing_digest(invite, DOMAIN, keccak256)) for each in by)
    account = (node or key).address
    return Enrolled(account, 0, 10, 2**39, 0, 0, EnrolCall(key.address, invite, signatures))


def uninvited(*records: SwarmContractEvent) -> tuple[bytes, ...]:
    return find_uninvited_members(records, SWARM, DOMAIN)


def test_invitation_needs_enough_founders_or_invited_members() -> None:
    first = [enrolled(ANN, ANN, BOB), enrolled(DAN, ANN, BOB), enrolled(EVE, BOB, CYD)]
    assert uninvited(*first) == ()
    assert uninvited(*first, enrolled(FAY, DAN, EVE)) == ()
    assert uninvited(*first, enrolled(FAY, ANN)) == (FAY.address,)
    assert uninvited(*first, enrolled(FAY, DAN, DAN)) == (FAY.address,), "twice the same is once"
    assert uninvited(enrolled(FAY)) == (FAY.address,)


def test_uninvited_members_cannot_invite_others() -> None:
    chain = [enrolled(DAN, DAN), enrolled(EVE, DAN), enrolled(FAY, DAN, EVE)]
    assert uninvited(*chain) == (DAN.address, EVE.address, FAY.address)
    assert uninvited(*chain, enrolled(DAN, ANN, CYD)) == (EVE.address, FAY.address), "a good invitation later mends it"


def test_invitation_covers_the_owners_node_key() -> None:
    node = Key.from_seed("node")
    named = KeyNamed(DAN.address, node.address, DAN.address)
    assert uninvited(named, enrolled(DAN, ANN, BOB, node=node)) == ()
    assert uninvited(enrolled(DAN, ANN, BOB, node=node)) == (node.address,)


def test_enrollment_through_a_wallet_contract_is_not_flagged() -> None:
    assert uninvited(replace(enrolled(DAN), call=None)) == ()


def test_proven_members_need_a_complete_signature_chain() -> None:
    """An RPC node must not be able to fabricate members by lying about transaction senders."""
    node, other = Key.from_seed("node"), Key.from_seed("other")
    named = KeyNamed(DAN.address, node.address, DAN.address, call=NameKeyCall(DAN.address, node.address))
    first = [enrolled(ANN, ANN, BOB), enrolled(DAN, ANN, BOB), named]
    known = {ANN.address: ANN.address, DAN.address: DAN.address, node.address: DAN.address}
    assert find_signature_proven_member_accounts(first, SWARM, DOMAIN) == known
    made_up = [
        replace(enrolled(EVE), call=UnseenCall()),
        replace(enrolled(EVE), call=None),
        enrolled(EVE),
        enrolled(EVE, DAN),
        enrolled(FAY, DAN, EVE),
        KeyNamed(ANN.address, other.address, ANN.address),
        KeyNamed(ANN.address, other.address, ANN.address, call=NameKeyCall(EVE.address, other.address)),
        KeyNamed(ANN.address, other.address, ANN.address, call=NameKeyCall(ANN.address, node.address)),
    ]
    assert find_signature_proven_member_accounts([*first, *made_up], SWARM, DOMAIN) == known


def test_error_names_uninvited_members() -> None:
    with pytest.raises(WrongChain, match=f"0x{FAY.address.hex()}"):
        require_all_members_invited([enrolled(FAY, ANN)], SWARM, DOMAIN)

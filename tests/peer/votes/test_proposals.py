"""Admission, quotas and expiry in `ProposalPool`."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.terms.ballot import MAX_PROPOSAL_LIFETIME_SECONDS, Ballot
from swarmp2p.control.terms.document_store import BallotAndInvitationStore, ballot_or_invitation_id
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.types import NO_ADDRESS, Status, VoteKind
from swarmp2p.peer.votes import proposals as module
from swarmp2p.peer.votes.proposals import (
    MAX_PENDING_PROPOSALS,
    MAX_PROPOSALS_PER_MEMBER,
    OBSOLETE_PROPOSAL_RETENTION,
    ProposalPool,
    ProposalService,
)
from tests.core.builders import CONFIG, collecting
from tests.peer.votes.proposals_support import another_signature

NOW = 1_800_000_000.0
FAR = int(NOW) + 1000
CONTRACT, DOMAIN, PURPOSE = b"\xcc" * 20, b"\xdd" * 32, b"\x04" * 32
ME, ALICE, BOB, MALLORY = (Key.from_seed(f"papers {n}") for n in range(4))
FOUNDER = Key.from_seed("founder")


def members(*keys: Key, **changes: Any) -> View:
    entries = tuple(Member(i, key.address, Status.ACTIVE, 0, 1, FAR, 0, 0, 1, bytes(32)) for i, key in enumerate(keys))
    return collecting(members=entries, **{"ballot": 3, **changes})


ALL = members(ME, ALICE, BOB, MALLORY)


def new_pool() -> ProposalPool:
    config = replace(CONFIG, purpose=PURPOSE, founders=(FOUNDER.address,))
    return ProposalPool(ME.address, (31415, CONTRACT), config, DOMAIN)


def ballot(number: int, *signers: Key, **changes: Any) -> Ballot:
    """Return a signed ballot. `number` makes it distinct."""
    paper = Ballot(31415, CONTRACT, replace(Vote(VoteKind.STOP, NO_ADDRESS, number, 3, FAR), **changes))
    for signer in signers:
        paper = paper.signed(signer, DOMAIN)
    return paper


def invitation(*signers: Key, **changes: Any) -> Invitation:
    paper = Invitation(31415, CONTRACT, replace(Invite(b"\1" * 20, 0, 5, FAR, 0, PURPOSE, FAR), **changes))
    for signer in signers:
        paper = paper.signed(signer, DOMAIN)
    return paper


def new_service(directory: Path) -> ProposalService:
    """Return a service without a network, which stores its proposals in `directory`."""
    context = Mock(view=ALL, config=CONFIG, domain=DOMAIN, clock=lambda: NOW)
    context.manifest = Mock(chain_id=31415, contract=CONTRACT)
    context.site.home.papers = directory
    context.store.me = ME.address
    return ProposalService(context)


async def offer(service: ProposalService, author: Key, proposal: Ballot) -> bool:
    """Let the service receive a proposal, and return whether it was admitted."""
    await service._store_received(author.address, proposal)
    return ballot_or_invitation_id(proposal) in service.pending


def test_pool_accepts_one_signature_per_signer(monkeypatch: Any) -> None:
    known, paper = new_pool(), ballot(1, MALLORY)
    known.put(ballot_or_invitation_id(paper), paper)
    digest = signing_digest(paper.body, DOMAIN, keccak256)
    other = replace(paper, signatures=(another_signature(MALLORY, digest, 7),))
    assert other.signers(DOMAIN) == [MALLORY.address]
    assert not known.accepts_signature(MALLORY.address, other)
    assert known.accepts_signature(MALLORY.address, paper), "the same one goes on to those who were not there"
    assert known.accepts_signature(ALICE.address, ballot(1, ALICE))
    assert not known.accepts_signature(BOB.address, ballot(1, ALICE))
    assert new_pool().accepts_signature(MALLORY.address, other), "the first one is as good as any"

    def never(*_: object) -> None:
        raise AssertionError("recovered twice")

    monkeypatch.setattr(module, "recover_vote_or_invite_signer", never)
    assert known.accepts_signature(MALLORY.address, paper)
    assert known.signers(paper) == [MALLORY.address]


async def test_flooding_member_evicts_only_its_own_proposals(tmp_path: Path) -> None:
    service = new_service(tmp_path)
    store = BallotAndInvitationStore(tmp_path)
    good = ballot(0, ALICE)
    assert await offer(service, ALICE, good)
    own = await service.submit(ballot(100, MALLORY, ME))
    flood = [ballot(number, MALLORY) for number in range(1, 20)]
    for proposal in flood:
        assert await offer(service, MALLORY, proposal)
    expected = {ballot_or_invitation_id(each) for each in (good, own, *flood[-MAX_PROPOSALS_PER_MEMBER:])}
    assert set(service.pending) == set(store.documents()) == expected
    assert not await offer(service, MALLORY, flood[0]), "evicted proposals would replace each other forever"
    assert await offer(service, BOB, ballot(1, BOB))
    store.remove(ballot_or_invitation_id(flood[-1]))
    await service._refresh()
    assert await offer(service, MALLORY, flood[1]), "the member is below its limit again"


@pytest.mark.integration
async def test_full_pool_evicts_from_members_with_the_most_proposals(tmp_path: Path) -> None:
    service = new_service(tmp_path)
    crowd = [Key.from_seed(f"crowd {number}") for number in range(MAX_PENDING_PROPOSALS // MAX_PROPOSALS_PER_MEMBER)]
    for number in range(MAX_PENDING_PROPOSALS):
        author = crowd[number % len(crowd)]
        assert await offer(service, author, ballot(number, author))
    for number in range(MAX_PROPOSALS_PER_MEMBER - 1):
        assert await offer(service, ALICE, ballot(1000 + number, ALICE))
    assert len(service.pending) == MAX_PENDING_PROPOSALS
    assert not await offer(service, ALICE, ballot(2000, ALICE)), "nobody has more than one more"


def test_proposal_needs_an_eligible_author_and_valid_fields() -> None:
    known, now = new_pool(), NOW
    assert known.may_propose(ALICE.address, ballot(1).body, ALL, now)
    assert not known.may_propose(FOUNDER.address, ballot(1).body, ALL, now)
    assert known.may_propose(FOUNDER.address, invitation().body, ALL, now)
    assert not known.may_propose(ALICE.address, invitation(purpose=bytes(32)).body, ALL, now)
    assert not known.may_propose(ALICE.address, ballot(1, ballot=2).body, ALL, now)
    assert not known.may_propose(ALICE.address, ballot(1, deadline=int(now) - 1).body, ALL, now)
    assert known.may_propose(ALICE.address, ballot(1, deadline=int(now) + MAX_PROPOSAL_LIFETIME_SECONDS).body, ALL, now)
    assert not known.may_propose(
        ALICE.address, ballot(1, deadline=int(now) + MAX_PROPOSAL_LIFETIME_SECONDS + 1).body, ALL, now
    )


def test_obsolete_proposals_are_retained_in_case_of_a_reorganization() -> None:
    known = new_pool()
    old, now_open, ahead = (ballot(number, ME, ballot=number) for number in (2, 3, 4))
    for each in (old, now_open, ahead):
        known.put(ballot_or_invitation_id(each), each)
    assert set(known.open_proposals(ALL, NOW)) == {ballot_or_invitation_id(now_open)}
    assert known.expired_ids(ALL, NOW) == []
    assert known.expired_ids(ALL, NOW + OBSOLETE_PROPOSAL_RETENTION - 1) == []
    assert known.expired_ids(members(ME, ballot=2), NOW + OBSOLETE_PROPOSAL_RETENTION) == [], (
        "a reorganisation brought it back"
    )
    assert known.expired_ids(ALL, NOW + OBSOLETE_PROPOSAL_RETENTION) == []
    assert known.expired_ids(ALL, NOW + 2 * OBSOLETE_PROPOSAL_RETENTION) == [ballot_or_invitation_id(old)]
    later = members(ME, ballot=4)
    assert ballot_or_invitation_id(ahead) in known.open_proposals(later, NOW), "the node lagged"
    assert set(known.expired_ids(later, FAR + 1.0)) == {
        ballot_or_invitation_id(each) for each in (old, now_open, ahead)
    }


def test_proposals_of_former_members_and_used_invitations_expire() -> None:
    known = new_pool()
    gone, both, mine = ballot(1, MALLORY), ballot(2, MALLORY, ALICE), ballot(3, MALLORY, ME)
    used, founders = invitation(ME, invitee=ALICE.address), invitation(FOUNDER)
    for each in (gone, both, mine, used, founders):
        known.put(ballot_or_invitation_id(each), each)
    rest = members(ME, ALICE, BOB)
    assert known.expired_ids(rest, NOW) == []
    assert known.expired_ids(rest, NOW + OBSOLETE_PROPOSAL_RETENTION) == [
        ballot_or_invitation_id(gone),
        ballot_or_invitation_id(used),
    ]


def test_proposals_of_another_swarm_are_ignored() -> None:
    known = new_pool()
    foreign = [replace(ballot(1, ALICE, deadline=1), chain_id=1), replace(ballot(2, ALICE), contract=b"\1" * 20)]
    known.refresh({ballot_or_invitation_id(each): each for each in (*foreign, ballot(3, ALICE))})
    assert set(known.open_proposals(ALL, NOW)) == {ballot_or_invitation_id(ballot(3, ALICE))}
    assert known.expired_ids(ALL, NOW) == []
    known.refresh({})
    assert known.open_proposals(ALL, NOW) == {}

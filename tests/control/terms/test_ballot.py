"""Ballots are validated locally by the contract's rules, so that no gas is wasted."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.control.terms.ballot import (
    Ballot,
    create_vote_proposal,
    describe_vote,
    project_state_after_membership_expiry,
    require_valid_member_to_vote_on,
    validate_ballot_for_execution,
    votes_needed,
)
from swarmp2p.control.terms.document_store import (
    BallotAndInvitationStore,
    ballot_or_invitation_id,
    describe_ballot_or_invitation,
)
from swarmp2p.control.terms.invitation import Invitation, describe_invite
from swarmp2p.control.terms.signed_document import MAX_SIGNATURES, format_timestamp
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.errors import BallotRefused, ConfigError
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import Phase, Status, VoteKind, bitmap_of
from tests.control.terms.ballot_support import CONTRACT, DOMAIN, FAR, KEYS, NOW, view


def ballot(*signers: int, **changes: object) -> Ballot:
    vote = replace(create_vote_proposal(view(), VoteKind.EXPEL, FAR, KEYS[3].address), **changes)  # type: ignore[arg-type]
    paper = Ballot(31415, CONTRACT, vote)
    for signer in signers:
        paper = paper.signed(KEYS[signer], DOMAIN)
    return paper


def check(paper: Ballot, on: View | None = None, now: float = NOW) -> Sequence[bytes]:
    return validate_ballot_for_execution(
        paper, chain_id=31415, contract=CONTRACT, domain=DOMAIN, view=on or view(), now=now
    )


def test_ballot_needs_a_majority_of_active_members_besides_the_target() -> None:
    assert len(check(ballot(0, 1, 2))) == 3
    assert votes_needed(view()) == 3
    for signers in ((0, 1), (0, 1, 3), (0, 1, 4), (0, 1, 1)):
        with pytest.raises(BallotRefused, match="2 of the 4 eligible voters signed it, but 3 must sign"):
            check(ballot(*signers))
    with pytest.raises(BallotRefused, match="enough signatures: 1 of "):
        check(ballot(0), view((0, 3)))


def test_expired_members_signatures_do_not_count() -> None:
    late = replace(view(), members=(replace(view().members[0], expires=int(NOW) - 1), *view().members[1:]))
    with pytest.raises(BallotRefused, match="enough signatures: 2 of "):
        check(ballot(0, 1, 2), late)


def test_ballot_with_wrong_swarm_number_or_deadline_is_rejected() -> None:
    good = ballot(0, 1, 2)
    with pytest.raises(BallotRefused, match="belongs to a different swarm"):
        check(replace(good, chain_id=1))
    with pytest.raises(BallotRefused, match="number is 3, but the swarm now expects 4"):
        check(good, replace(view(), ballot=4))
    with pytest.raises(BallotRefused, match="deadline"):
        check(good, now=FAR + 1)
    with pytest.raises(BallotRefused, match="enough signatures: 0 of "):
        check(replace(good, body=replace(good.vote, deadline=FAR + 5)))


@pytest.mark.parametrize(
    ("kind", "target", "arg", "phase", "says"),
    [
        (VoteKind.EXPEL, bytes(20), 0, Phase.COLLECTING, "expel or acquit a member needs a target"),
        (VoteKind.STOP, b"\x01" * 20, 0, Phase.COLLECTING, "other votes must not have one"),
        (VoteKind.REOPEN, bytes(20), 9, Phase.COLLECTING, "is still running"),
        (VoteKind.STOP, bytes(20), 0, Phase.STOPPED, "has already stopped"),
        (VoteKind.ROLLBACK, bytes(20), 0, Phase.STOPPED, "has already stopped"),
        (VoteKind.REOPEN, bytes(20), 0, Phase.STOPPED, "limit of 0 rounds, because it has already completed"),
        (
            VoteKind.ROLLBACK,
            bytes(20),
            5,
            Phase.COLLECTING,
            "Cannot roll back to round 5, because the latest global model is from round",
        ),
    ],
)
def test_impossible_vote_cannot_be_proposed(kind: VoteKind, target: bytes, arg: int, phase: Phase, says: str) -> None:
    with pytest.raises(BallotRefused, match=says) as caught:
        create_vote_proposal(view(phase=phase), kind, FAR, target, arg)
    assert caught.value.hint


def test_vote_unsupported_by_version_1_cannot_be_proposed() -> None:
    with pytest.raises(BallotRefused, match="cannot reverse an expulsion"):
        create_vote_proposal(view(), VoteKind.ACQUIT, FAR, b"\x01" * 20, contracts=1)
    unjudged = replace(view(phase=Phase.STOPPED), head=b"\x09" * 32, best=b"\x08" * 32, best_round=0, judged_round=0)
    with pytest.raises(BallotRefused, match="restart training from the initial model"):
        create_vote_proposal(unjudged, VoteKind.REOPEN, FAR, arg=99, contracts=1)
    assert create_vote_proposal(unjudged, VoteKind.REOPEN, FAR, arg=99).arg == 99


def test_every_vote_kind_has_a_distinct_description() -> None:
    vote = ballot().vote
    assert len({describe_vote(replace(vote, kind=kind, arg=7)) for kind in VoteKind}) == len(VoteKind)


def test_ballot_file_round_trips_and_is_validated(tmp_path: Path) -> None:
    path = tmp_path / "ballot.json"
    ballot(0, 1).save(path)
    assert Ballot.load(path) == ballot(0, 1)
    assert [file.name for file in tmp_path.iterdir()] == ["ballot.json"]
    for old, new in (('"kind": 1', '"kind": 7'), ('"version": 1', '"version": true'), ('"arg": 0', '"arg": -1')):
        assert old in ballot(0).to_json()
        with pytest.raises(BallotRefused, match="could not be parsed as a ballot"):
            Ballot.from_json(ballot(0).to_json().replace(old, new))
    with pytest.raises(BallotRefused, match="not a ballot"):
        Ballot.from_json(Invitation(1, CONTRACT, Invite(bytes(20), 0, 1, 1, 0, bytes(32), 1)).to_json())
    with pytest.raises(BallotRefused, match="Could not write"):
        ballot(0).save(tmp_path / "none" / "ballot.json")


def test_store_merges_signatures_from_several_writers(tmp_path: Path) -> None:
    here, there = BallotAndInvitationStore(tmp_path / "papers"), BallotAndInvitationStore(tmp_path / "papers")
    assert here.documents() == {}
    here.add(ballot(0))
    there.add(ballot(1))
    joined = here.add(ballot(0))
    assert joined == ballot(0, 1)
    invitation = Invitation(31415, CONTRACT, Invite(bytes(20), 0, 1, FAR, 2**127, bytes(32), FAR)).signed(
        KEYS[0], DOMAIN
    )
    there.add(invitation)
    assert here.documents() == {
        ballot_or_invitation_id(joined): joined,
        ballot_or_invitation_id(invitation): invitation,
    }
    assert here.get(ballot_or_invitation_id(joined)) == joined
    (tmp_path / "papers" / "vote-0123.json").write_text("garbage")
    (tmp_path / "papers" / "other.json").write_text("garbage")
    here.remove(ballot_or_invitation_id(joined))
    assert there.documents() == {ballot_or_invitation_id(invitation): invitation}
    with pytest.raises(ConfigError, match="There is no ballot or invitation with the ID vote-"):
        here.get(ballot_or_invitation_id(joined))


def test_store_rejects_more_signatures_than_it_can_load(tmp_path: Path) -> None:
    box, paper = BallotAndInvitationStore(tmp_path / "papers"), ballot(0)
    many = replace(paper, signatures=tuple(bytes([1]) + number.to_bytes(64, "big") for number in range(MAX_SIGNATURES)))
    box.add(many)
    with pytest.raises(BallotRefused, match="Too many signatures on a ballot: it has 257"):
        box.add(paper)
    assert BallotAndInvitationStore(tmp_path / "papers").documents() == {ballot_or_invitation_id(paper): many}


def test_store_handles_corrupt_misnamed_and_unreadable_files(tmp_path: Path) -> None:
    folder, paper = tmp_path / "papers", ballot(0)
    box, path = BallotAndInvitationStore(folder), folder / f"{ballot_or_invitation_id(paper)}.json"
    assert len(ballot_or_invitation_id(paper)) == len("vote-") + 32
    folder.mkdir()
    for garbage in ("", "{}", paper.to_json()[:-5], "x" * 70_000):
        path.write_text(garbage)
        assert box.documents() == {}
        assert box.add(paper) == paper
        assert box.documents() == {ballot_or_invitation_id(paper): paper}
    ballot(0, arg=7).save(path)
    assert box.documents() == {}, "it is not of this name"
    with pytest.raises(BallotRefused, match="whose ID does not match the file name"):
        box.add(paper)
    path.unlink()
    path.mkdir()
    with pytest.raises(BallotRefused, match="Could not read"):
        box.add(paper)
    with pytest.raises(ConfigError, match="Could not remove"):
        box.remove(ballot_or_invitation_id(paper))


def test_invitations_and_ballots_are_described_for_signers() -> None:
    invite = Invite(b"\xab" * 20, 0, 70, 1_900_000_000, 40, bytes(32), 1_800_000_000)
    words = (
        f"invite 0x{'ab' * 20} with an aggregation weight of at most 70, "
        "with membership until 2030-03-17 17:46 UTC and a required stake of 40"
    )
    assert describe_invite(invite, 40) == words
    assert describe_invite(invite, 50) == f"{words} (LESS than the minimum stake of 50 in the swarm manifest)"
    assert f"{'ab' * 20} as an observer that does not train, with membership until" in describe_invite(
        replace(invite, max_weight=0)
    )
    assert (
        describe_ballot_or_invitation(Invitation(1, CONTRACT, invite), 40)
        == f"{words}; valid until 2027-01-15 08:00 UTC"
    )
    assert (
        describe_ballot_or_invitation(ballot(deadline=1_800_000_000))
        == f"{describe_vote(ballot().vote)}; valid until 2027-01-15 08:00 UTC"
    )
    assert format_timestamp(2**40 - 1) == "a date after the year 9999"


def test_projected_state_drops_expired_members() -> None:
    late = replace(
        view(), members=tuple(replace(each, expires=int(NOW) - 1) for each in view().members[:2]) + view().members[2:]
    )
    counting = project_state_after_membership_expiry(late, NOW)
    assert counting.active == counting.voters == bitmap_of((2, 3))
    assert votes_needed(counting) == 2
    assert project_state_after_membership_expiry(view(), NOW) == view()


def test_valid_vote_targets_depend_on_the_contract_version() -> None:
    stranger = Member(0, b"\x55" * 20, Status.NONE, 0, 0, 0, 0, 0, 0, bytes(32))
    require_valid_member_to_vote_on(VoteKind.EXPEL, stranger, ())
    require_valid_member_to_vote_on(VoteKind.EXPEL_AND_SLASH, stranger, (stranger.owner,), contracts=2)
    for kind, contracts in ((VoteKind.EXPEL, 2), (VoteKind.EXPEL_AND_SLASH, 3), (VoteKind.ACQUIT, 3)):
        with pytest.raises(BallotRefused):
            require_valid_member_to_vote_on(kind, stranger, (), contracts)
    require_valid_member_to_vote_on(VoteKind.EXPEL_AND_SLASH, replace(stranger, term=1), ())

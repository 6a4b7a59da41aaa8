"""Ballots: votes that members sign as files, and that a single transaction executes (docs/reference/protocol.md,
section 4).
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from swarmp2p.control.terms.manifest_schema import ADDRESS_FORMAT, SECONDS_PER_DAY, ManifestValueFormat
from swarmp2p.control.terms.signed_document import SignedDocument, make_uint_value_format
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.errors import BallotRefused
from swarmp2p.core.messages import Vote
from swarmp2p.core.round_rules import best_model
from swarmp2p.core.types import NO_ADDRESS, Address, Phase, Status, VoteKind, bitmap_of

DEFAULT_VOTE_DURATION = 7 * SECONDS_PER_DAY
"""Seconds for which a proposed vote stays open by default."""
MAX_PROPOSAL_LIFETIME_SECONDS = 60 * SECONDS_PER_DAY
"""The maximum number of seconds by which the deadline of a received proposal may lie in the future."""
_PROPOSE_AGAIN_HINT = "Propose the vote again with `swarmp2p vote`."


@dataclass(frozen=True, slots=True)
class Ballot(SignedDocument[Vote]):
    """A proposed vote with the signatures collected for it, valid for one contract on one chain.

    Loading an invalid ballot raises `BallotRefused`.
    """

    NAME: ClassVar[str] = "a ballot"
    KIND: ClassVar[str] = "vote"
    FIELDS: ClassVar[Mapping[str, ManifestValueFormat]] = {
        "kind": ManifestValueFormat(lambda value: VoteKind(make_uint_value_format(8).read(value))),
        "target": ADDRESS_FORMAT,
        "arg": make_uint_value_format(32),
        "ballot": make_uint_value_format(32),
        "deadline": make_uint_value_format(40),
    }
    MAKE = Vote
    REFUSED = BallotRefused
    MEND = _PROPOSE_AGAIN_HINT

    @property
    def vote(self) -> Vote:
        """The decision that the signers vote for."""
        return self.body


def create_vote_proposal(
    view: View,
    kind: VoteKind,
    deadline: int,
    target: Address = NO_ADDRESS,
    arg: int = 0,
    contracts: int = LATEST_CONTRACT_VERSION,
) -> Vote:
    """Create a proposal for the members to vote on, in a form that the contract would accept in its current state.

    Args:
        view: The current state of the contract.
        kind: The kind of decision.
        deadline: The Unix time until which the vote may be executed.
        target: The member to expel, or the expelled member to acquit.
        arg: For ROLLBACK, the round whose model becomes the current model again. For REOPEN, the new maximum number of
            rounds.
        contracts: The version of the swarm's contracts.

    Raises:
        BallotRefused: The swarm could not execute the vote.
    """
    if contracts == 1 and kind is VoteKind.ACQUIT:
        raise BallotRefused(
            "This swarm cannot reverse an expulsion, because it uses version 1 of the contracts.",
            "Only swarms created with later contract versions support `swarmp2p vote acquit`.",
        )
    if contracts == 1 and kind is VoteKind.REOPEN and best_model(view, contracts) != view.best:
        raise BallotRefused(
            "Cannot reopen this swarm, because that would restart training from the initial model. Its contract "
            "(version 1) can resume only from an aggregated model that enough members have evaluated, and there is none.",
            "Export the latest model with `SwarmPeer.export`, and create a new swarm that starts from it.",
        )
    if kind.has_target != (target != NO_ADDRESS):
        raise BallotRefused(
            "Invalid vote target: a vote to expel or acquit a member needs a target, and other votes must not have one.",
            "Pass the member's address as the target only to expel that member or to reverse its expulsion (acquit).",
        )
    if kind is VoteKind.REOPEN and view.phase is not Phase.STOPPED:
        raise BallotRefused(
            "Cannot reopen the swarm, because it is still running.", "Propose this vote after the swarm has stopped."
        )
    if kind in (VoteKind.ROLLBACK, VoteKind.STOP) and view.phase is Phase.STOPPED:
        raise BallotRefused(
            "Cannot vote to stop or roll back the swarm, because it has already stopped.",
            "To train more rounds, or before a rollback, reopen it with `swarmp2p vote reopen +N`.",
        )
    if kind is VoteKind.REOPEN and arg <= view.merged_rounds:
        raise BallotRefused(
            f"Cannot reopen the swarm with a limit of {arg} rounds, because it has already completed "
            f"{view.merged_rounds} rounds.",
            f"Pass a total number of rounds greater than {view.merged_rounds}.",
        )
    if kind is VoteKind.ROLLBACK and arg >= view.head_round:
        raise BallotRefused(
            f"Cannot roll back to round {arg}, because the latest global model is from round {view.head_round}.",
            "Pass an earlier round that produced an aggregated model, or 0 for the initial model.",
        )
    return Vote(kind, target, arg, view.ballot, deadline)


def rounded_vote_deadline(now: float, seconds: float) -> int:
    """Return a deadline at most `seconds` ahead, rounded so that members who propose at about the same time agree on it.

    The deadline is part of what members sign. It is rounded down to a full UTC day or hour if that shortens the vote by at
    most a seventh.
    """
    step = next((unit for unit in (SECONDS_PER_DAY, 3600) if 7 * unit <= seconds), 1)
    return int(now + seconds) // step * step


def select_ballots_to_sign_for_proposal(
    new: Ballot, pending: Iterable[object], now: float, seconds: float
) -> list[Ballot]:
    """Return the ballots (vote proposals with their collected signatures) that a member signs to support the decision
    proposed in `new`.

    These are the pending ballots for the same decision, starting with the one that has the most signatures. Signing all
    of them lets rival ballots reach a majority too. `new` itself is appended unless one of them stays open for another
    hour, or for half of `seconds` if that is less.

    Args:
        new: The unsigned ballot that the member would propose.
        pending: The ballots and invitations in the member's data directory.
        now: The chain's time.
        seconds: How long the member wants the vote to stay open. If this is less than `DEFAULT_VOTE_DURATION`, pending
            ballots that stay open longer are left out.
    """
    latest_deadline = now + seconds if seconds < DEFAULT_VOTE_DURATION else math.inf
    matching = [
        ballot
        for ballot in pending
        if isinstance(ballot, Ballot)
        and (ballot.chain_id, ballot.contract) == (new.chain_id, new.contract)
        and replace(ballot.vote, deadline=new.vote.deadline) == new.vote
        and now < ballot.vote.deadline <= latest_deadline
    ]
    matching.sort(key=lambda ballot: (len(ballot.signatures), ballot.vote.deadline), reverse=True)
    has_enough_time = any(ballot.vote.deadline >= now + min(seconds / 2, 3600) for ballot in matching)
    return matching if has_enough_time else [*matching, new]


def require_valid_member_to_vote_on(
    kind: VoteKind, target: Member, founders: Sequence[Address], contracts: int = LATEST_CONTRACT_VERSION
) -> None:
    """Raise `BallotRefused` for a vote to expel an account that was never a member, or to acquit one that is not
    expelled.

    From version 3 of the contracts on, expelling without confiscating the stake is allowed for any account, to keep an
    invitee from joining. With earlier versions, only founders are exempt from the membership check.
    """
    owner_text = f"0x{target.owner.hex()}"
    if kind is VoteKind.ACQUIT and target.status is not Status.BARRED:
        raise BallotRefused(
            f"Cannot reverse the expulsion of {owner_text}, because that account has not been expelled.",
            "Check the address.",
        )
    if kind not in (VoteKind.EXPEL, VoteKind.EXPEL_AND_SLASH) or target.term:
        return
    if contracts > 2 and kind is VoteKind.EXPEL_AND_SLASH:
        raise BallotRefused(
            f"Cannot slash the stake of {owner_text}, because that account was never a member of this swarm.",
            "Run `swarmp2p status` to list the members, or vote without --slash if you only want to prevent "
            "this account from joining.",
        )
    if contracts < 3 and target.owner not in founders:
        raise BallotRefused(
            f"Cannot expel {owner_text}, because that account was never a member of this swarm.",
            "Run `swarmp2p status` to list the members.",
        )


def describe_vote(vote: Vote) -> str:
    """Return a phrase that describes the effect of a vote."""
    target = f"0x{vote.target.hex()}"
    return {
        VoteKind.EXPEL: f"expel {target}",
        VoteKind.EXPEL_AND_SLASH: f"expel {target} and slash its stake",
        VoteKind.ACQUIT: f"reverse the expulsion of {target}, so that it keeps its stake and can be invited again",
        VoteKind.ROLLBACK: f"roll back to the global model of round {vote.arg}"
        if vote.arg
        else "roll back to the initial model",
        VoteKind.STOP: "stop the swarm",
        VoteKind.REOPEN: f"resume training from the best model, up to a total of {vote.arg} completed rounds",
    }[vote.kind]


def project_state_after_membership_expiry(view: View, now: float) -> View:
    """Return the contract state `view` as it would be after a call of the contract's `advance`, which marks members
    whose membership has expired as idle and ends their right to vote.
    """
    expired = bitmap_of(member.index for member in view.members if member.expires < now) & view.voters
    return replace(view, active=view.active & ~expired, voters=view.voters & ~expired)


def eligible_voter_signatures(
    ballot: Ballot, signers: Sequence[Address | None], view: View, now: float
) -> dict[Address, bytes]:
    """Return the signatures on a vote proposal that the contract counts, by signer: those of voters whose membership
    has not expired, except the member that the vote is about.
    """
    target = ballot.vote.target
    counted = {
        member.owner
        for member in view.members
        if view.voters >> member.index & 1 and member.expires >= now and target not in (member.address, member.owner)
    }
    signed = zip(signers, ballot.signatures, strict=True)
    return {signer: signature for signer, signature in signed if signer in counted and signer is not None}


def votes_needed(view: View, min_votes: int = 1) -> int:
    """Return the number of votes that a decision needs: a strict majority, and at least `min_votes`
    (`Config.min_decision_signatures`).
    """
    return max(min_votes, view.voters.bit_count() // 2 + 1)


def validate_ballot_for_execution(
    ballot: Ballot,
    *,
    chain_id: int,
    contract: Address,
    domain: bytes,
    view: View,
    now: float,
    signers: Sequence[Address | None] | None = None,
    min_votes: int = 1,
) -> Sequence[bytes]:
    """Check that the contract would execute a ballot (a vote proposal with its collected signatures), before gas is
    spent on submitting it.

    Args:
        ballot: The ballot to check.
        chain_id: The ID of the swarm's chain.
        contract: The address of the swarm's contract.
        domain: The contract's EIP-712 domain separator.
        view: The current state of the contract.
        now: The chain's time.
        signers: The signer of each signature, if already recovered.
        min_votes: The minimum number of votes, as for `votes_needed`.

    Returns:
        The signatures with which to execute the ballot, in ascending order of signer.

    Raises:
        BallotRefused: The ballot is for another swarm, was superseded, has expired, or has too few signatures.
    """
    vote = ballot.vote
    if (ballot.chain_id, ballot.contract) != (chain_id, contract):
        raise BallotRefused(
            f"The ballot belongs to a different swarm (contract 0x{ballot.contract.hex()} on chain {ballot.chain_id}).",
            "Use the swarm.toml of that swarm.",
        )
    if vote.ballot != view.ballot:
        raise BallotRefused(
            f"The ballot is outdated, because another vote was executed first. Its sequence number is "
            f"{vote.ballot}, but the swarm now expects {view.ballot}.",
            _PROPOSE_AGAIN_HINT,
        )
    if now > vote.deadline:
        raise BallotRefused("The ballot's voting deadline has passed.", _PROPOSE_AGAIN_HINT)
    counted = eligible_voter_signatures(ballot, ballot.signers(domain) if signers is None else signers, view, now)
    needed = votes_needed(view, min_votes)
    if len(counted) < needed:
        raise BallotRefused(
            f"The ballot does not have enough signatures: {len(counted)} of the {view.voters.bit_count()} "
            f"eligible voters signed it, but {needed} must sign.",
            "Ask more members to sign it with `swarmp2p vote sign`.",
        )
    return [counted[signer] for signer in sorted(counted)]

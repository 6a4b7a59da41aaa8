"""The proposals that this member makes or signs at its application's request."""

from swarmp2p.common.identity import parse_address
from swarmp2p.control.terms.ballot import (
    MAX_PROPOSAL_LIFETIME_SECONDS,
    Ballot,
    create_vote_proposal,
    rounded_vote_deadline,
    select_ballots_to_sign_for_proposal,
)
from swarmp2p.control.terms.invitation import Invitation, new_invitation
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.errors import BallotRefused, ConfigError
from swarmp2p.core.types import NO_ADDRESS, Address, VoteKind
from swarmp2p.peer.context import Context
from swarmp2p.peer.votes.proposals import ProposalService


class ProposalSigner:
    """The work behind the methods of `SwarmPeer` with the same names, which document their arguments and errors."""

    def __init__(self, context: Context, proposals: ProposalService) -> None:
        self._ctx = context
        self._proposals = proposals

    async def propose(self, kind: VoteKind, target: Address | str, arg: int, days: float) -> Ballot:
        ctx = self._ctx
        if not isinstance(kind, VoteKind):
            raise ConfigError(
                f"Invalid value for `kind`: {kind!r:.60}.", "Pass a member of the enum swarmp2p.core.types.VoteKind."
            )
        target_address = target if target == NO_ADDRESS else parse_address(target)
        self.require_owner("propose")
        now = ctx.clock()
        seconds = min(days * SECONDS_PER_DAY, MAX_PROPOSAL_LIFETIME_SECONDS)  # The others reject later deadlines.
        vote = create_vote_proposal(
            ctx.view, kind, rounded_vote_deadline(now, seconds), target_address, arg, ctx.config.contracts
        )
        if kind is VoteKind.ROLLBACK and (missing := await ctx.models.describe_missing_model(arg, ctx.stored_models)):
            raise BallotRefused(
                f"Cannot propose the rollback: this peer does not have {missing}, and other members may not have it either.",
                "Ask a member that still stores the model to propose the rollback, or choose a later round. The "
                "`keep_rounds` setting controls how long models are stored.",
            )
        new_ballot = Ballot(ctx.manifest.chain_id, ctx.manifest.contract, vote)
        signed = [
            candidate.signed(ctx.site.key, ctx.domain)
            for candidate in select_ballots_to_sign_for_proposal(
                new_ballot, self._proposals.pending.values(), now, seconds
            )
        ]
        for ballot in signed:
            await self._proposals.submit(ballot)
        return signed[0]

    async def invite(self, invitee: Address | str, max_weight: int, days: float) -> Invitation:
        ctx = self._ctx
        address = parse_address(invitee)
        self.require_owner("invite")
        member = await ctx.contract.member(address)
        invitation = new_invitation(ctx.manifest, member, max_weight=max_weight, days=days, now=ctx.clock())
        invitation = invitation.signed(ctx.site.key, ctx.domain)
        await self._proposals.submit(invitation)
        return invitation

    async def sign(self, id_: str) -> Ballot | Invitation:
        proposal = self._proposals.pending.get(id_)
        if proposal is None:
            raise ConfigError(
                f"No pending proposal has the ID {id_}.",
                "Pass one of the IDs returned by proposals(), which lists the pending proposals.",
            )
        self.require_owner("sign")
        return await self._proposals.submit(proposal.signed(self._ctx.site.key, self._ctx.domain))

    def require_owner(self, operation: str) -> None:
        """Raise `ConfigError` if this peer's key only trains, while a separate owner account decides."""
        me = self._ctx.view.member(self._ctx.store.me)
        if me is not None and me.owner != me.address:
            command = {"propose": "vote", "sign": "vote sign"}.get(operation, operation)
            raise ConfigError(
                f"Only the owner account 0x{me.owner.hex()} can {operation}, but this peer runs with a separate "
                f"node key (a key for training only).",
                f"Run `swarmp2p {command}` with the owner's key.",
            )

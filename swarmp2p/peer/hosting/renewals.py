"""The invitations with which a founder extends memberships, as a type of documents that each have one recipient."""

from collections.abc import Callable, Collection

from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import InvitationRefused, MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.peer.context import Context
from swarmp2p.peer.documents import DocumentType
from swarmp2p.peer.hosting.granted_invitations import complete_invitation, is_renewal_due


class Renewals(DocumentType):
    """The founder's renewal for each member whose membership is shorter than the roster grants, or has another limit.

    Args:
        ctx: The peer of the founder or of a member.
        renew_with: Receives this member's renewal.
    """

    name = "renewals"

    def __init__(self, ctx: Context, renew_with: Callable[[Invitation], None]) -> None:
        self._ctx = ctx
        self._renew_with = renew_with
        ctx.documents.register(self)

    def _find_due(self) -> dict[str, Member]:
        """Return the members to renew. The ID includes the round, so that one that could not renew gets another chance."""
        ctx = self._ctx
        if ctx.manifest.founders[0] != ctx.store.me:
            return {}
        roster = ctx.site.roster.current
        granted = roster.expiries
        signatures = roster.digest[:16] if roster.rule.cofounders else ""  # A new entry may complete an invitation.
        return {
            f"{member.address.hex()}-{member.term}-{granted[member.address]}-{roster.max_weight(member.address, member)}-"
            f"{ctx.view.round}-{signatures}": member
            for member in ctx.view.members
            if is_renewal_due(roster, member)
        }

    def ids(self) -> Collection[str]:
        return self._find_due().keys()

    def is_for(self, id_: str, member: Address) -> bool:
        return id_.startswith(member.hex())

    async def read(self, id_: str) -> bytes:
        ctx = self._ctx
        member = self._find_due()[id_]
        roster = ctx.site.roster.current
        max_weight = roster.max_weight(member.address, member)
        invitation = complete_invitation(roster, ctx.manifest, ctx.domain, ctx.site.key, member, max_weight)
        if invitation is None:
            raise KeyError(id_)
        return invitation.to_json().encode()

    async def add(self, data: bytes, sender: Address) -> None:
        if self._ctx.manifest.founders[0] != sender:
            raise MessageRefused("Only the swarm's hosting founder can renew a membership.")
        try:
            self._renew_with(Invitation.from_json(data))
        except InvitationRefused as refusal:
            raise MessageRefused(str(refusal)) from None

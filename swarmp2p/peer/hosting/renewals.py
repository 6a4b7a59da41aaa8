"""The invitations with which a founder extends memberships, as a type of documents that each have one recipient."""

from collections.abc import Callable, Collection

from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import InvitationRefused, MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.peer.context import Context
from swarmp2p.peer.documents import DocumentType


def sign_invitation(ctx: Context, member: Member, max_weight: int) -> Invitation:
    """Return the founder's invitation to the membership that the roster grants a key."""
    until = max(ctx.site.roster.current.expiries[member.owner], member.expires)
    body = new_invitation_payload(member, ctx.config.purpose, max_weight, until, until)
    return Invitation(ctx.manifest.chain_id, ctx.manifest.contract, body).signed(ctx.site.key, ctx.domain)


class Renewals(DocumentType):
    """The founder's renewal for each member whose membership is shorter than the roster grants.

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
        if ctx.manifest.founders != (ctx.store.me,):
            return {}
        granted = ctx.site.roster.current.expiries
        return {
            f"{member.address.hex()}-{member.term}-{granted[member.address]}-{ctx.view.round}": member
            for member in ctx.view.members
            if member.status.enrolled and member.expires < granted.get(member.address, 0)
        }

    def ids(self) -> Collection[str]:
        return self._find_due().keys()

    def is_for(self, id_: str, member: Address) -> bool:
        return id_.startswith(member.hex())

    async def read(self, id_: str) -> bytes:
        member = self._find_due()[id_]
        return sign_invitation(self._ctx, member, member.max_weight).to_json().encode()

    async def add(self, data: bytes, sender: Address) -> None:
        if self._ctx.manifest.founders != (sender,):
            raise MessageRefused("Only the swarm's sole founder can renew a membership.")
        try:
            self._renew_with(Invitation.from_json(data))
        except InvitationRefused as refusal:
            raise MessageRefused(str(refusal)) from None

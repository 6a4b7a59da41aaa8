"""The invitations to the memberships that a roster grants, which need as many founders' signatures as its decisions.

All founders derive the same invitation from the roster and the contract. Co-founders put their signatures into the roster,
so that the host can complete an invitation while they are off.
"""

from collections.abc import Iterable
from contextlib import suppress

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import InvitationSignature, Revocation
from swarmp2p.core.chain_view import Member
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import Address


def _build_invitation(terms: Manifest, key: Address, term: int, max_weight: int, expires: int) -> Invitation:
    body = Invite(key, term, max_weight, expires, 0, terms.purpose_digest, expires)
    return Invitation(terms.chain_id, terms.contract, body)


def is_renewal_due(roster: Roster, member: Member) -> bool:
    """Return whether the roster grants an enrolled member a longer membership or another limit than the contract has."""
    if not member.status.enrolled or (expires := roster.expiries.get(member.address)) is None:
        return False
    return member.expires < expires or member.max_weight != roster.max_weight(member.address, member)


def complete_invitation(
    roster: Roster, terms: Manifest, domain: bytes, host: Key, invitee: Member | Address, max_weight: int
) -> Invitation | None:
    """Return the invitation of an admitted key, or None until enough co-founders have signed it.

    `invitee` is the contract's entry for the key, or the key itself in a contract that has no members yet.
    """
    key, term, expires = (
        (invitee, 0, 0) if isinstance(invitee, bytes) else (invitee.owner, invitee.term, invitee.expires)
    )
    wanted = terms.contract, key, term, max_weight, max(roster.expiries[key], expires)
    unsigned = _build_invitation(terms, *wanted[1:])
    invitation = unsigned.signed(host, domain)
    for fact in roster.facts(InvitationSignature):
        is_same = (fact.contract, fact.key, fact.term, fact.max_weight, fact.expires) == wanted
        if is_same and fact.founder not in roster.revoked:
            with suppress(ValueError):
                signature = bytes.fromhex(fact.signature)
                if unsigned.with_signatures([signature]).signers(domain) == [fact.founder]:
                    invitation = invitation.with_signatures([signature])
    return invitation if len(invitation.signatures) >= roster.rule.quorum else None


def sign_due_invitations(
    roster: Roster, terms: Manifest, domain: bytes, cofounder: Key, members: Iterable[Member] = ()
) -> list[InvitationSignature]:
    """Return a co-founder's missing signatures for the admitted keys that have to enroll or to renew.

    A newcomer may enroll with its weight or as an observer. A key that this founder has asked to revoke gets nothing.
    """
    on_chain = {member.owner: member for member in members}
    signed = {
        (fact.key, fact.term, fact.max_weight, fact.expires)
        for fact in roster.facts(InvitationSignature)
        if (fact.founder, fact.contract) == (cofounder.address, terms.contract)
    }
    opposed = {
        entry.fact.key
        for entry in roster.entries.values()
        if isinstance(entry.fact, Revocation) and entry.cofounder == cofounder.address
    }
    due: set[tuple[Address, int, int, int]] = set()
    for admission in roster.current_admissions:
        key, expires = admission.key, roster.expiries[admission.key]
        if key in opposed:
            continue
        if (member := on_chain.get(key)) is None:
            due |= {(key, 0, max_weight, expires) for max_weight in (0, roster.max_weight(key))}
        elif is_renewal_due(roster, member):
            due.add((key, member.term, roster.max_weight(key, member), max(expires, member.expires)))
    facts = []
    for values in sorted(due - signed):
        (signature,) = _build_invitation(terms, *values).signed(cofounder, domain).signatures
        facts.append(InvitationSignature(cofounder.address, terms.contract, *values, signature.hex()))
    return facts

"""Descriptions of pending votes and invitations, with members' names in place of their addresses."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from swarmp2p import timeouts
from swarmp2p.cli.rollback_target import describe_rollback_target
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.core.errors import ConfigError, InvitationRefused, SwarmError
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import Address, Phase, VoteKind

if TYPE_CHECKING:
    from swarmp2p.peer import SwarmPeer

POLL_INTERVAL = 1.0
"""Seconds between checks for new pending votes and invitations."""


def load_member_names(manifest: Path) -> Mapping[Address, str]:
    """Return the display names that this site has stored for the swarm's members. A damaged file gives none, because
    names are only for display.
    """
    with suppress(ConfigError):
        return read_names(names_file(manifest))
    return {}


def prefix_addresses_with_names(text: str, names: Mapping[Address, str]) -> str:
    """Insert the member's name before each known Ethereum address in `text`. The address stays, because it is what
    members actually sign.
    """

    def label(match: re.Match[str]) -> str:
        name = names.get(bytes.fromhex(match[1]))
        return f"{name} ({match[0]})" if name else match[0]

    return re.sub(r"\b0x([0-9a-f]{40})\b", label, text)


def format_signers(signers: list[Address | None], names: Mapping[Address, str]) -> str:
    """Return a comma-separated list of the signers' names or addresses, or "nobody" if there are none."""
    return ", ".join(names.get(signer, f"0x{signer.hex()}") for signer in signers if signer is not None) or "nobody"


async def announce_pending_votes(peer: "SwarmPeer", manifest: Path, report: Callable[[str], None]) -> None:
    """Announce each vote or invitation that waits for this member's signature, and each vote that passes, until cancelled."""
    announced: set[tuple[str, str]] = set()
    ballot = peer.context.view.ballot
    while True:
        view = peer.context.view
        if view.ballot > ballot:
            stopping = " The swarm has stopped." if view.phase is Phase.STOPPED else ""
            report(f"A member vote has passed and was executed.{stopping}")
        ballot = view.ballot
        pending = {(id_, subject): text for id_, subject, text in _iter_documents_to_sign(peer, manifest)}
        for key in pending.keys() - announced:
            if not await _is_used_invitation(peer, key[0]):
                report(pending[key])
        announced = {*pending}
        await trio.sleep(timeouts.scale_for_load(POLL_INTERVAL))


async def _is_used_invitation(peer: "SwarmPeer", id_: str) -> bool:
    """Return whether a member that has left joined with this invitation. The contract's state no longer lists it."""
    from swarmp2p.control.terms.document_store import is_ballot_or_invitation_used
    from swarmp2p.control.terms.invitation import Invitation

    if isinstance(document := peer.proposals().get(id_), Invitation):
        with suppress(SwarmError):
            invitee = await peer.context.contract.member(document.invite.invitee)
            return is_ballot_or_invitation_used(document, peer.context.view, invitee.term)
    return False


def _expels(vote: Vote, owner: Address) -> bool:
    return vote.kind in (VoteKind.EXPEL, VoteKind.EXPEL_AND_SLASH) and vote.target == owner


def _iter_documents_to_sign(peer: "SwarmPeer", manifest: Path) -> Iterator[tuple[str, str, str]]:
    """Yield the ID, the subject and the message to print for each pending vote or invitation that needs this member's
    signature.
    """
    from swarmp2p.control.terms.ballot import Ballot, votes_needed
    from swarmp2p.control.terms.document_store import describe_ballot_or_invitation
    from swarmp2p.control.terms.invitation import require_enough_inviter_signatures
    from swarmp2p.control.terms.pending_decisions import Decision
    from swarmp2p.peer.hosting.orders import is_ordered

    context, documents = peer.context, peer.proposals()
    own_member, names = context.view.member(context.site.key.address), load_member_names(manifest) if documents else {}
    for id_, document in documents.items():
        if isinstance(document, Decision):
            if context.site.key.address not in document.signers:
                text = f"A founders' decision is waiting for your signature: {document.description}."
                yield id_, document.description, f"{text}\n  To approve it, run `swarmp2p vote sign {id_}`."
            continue
        signers = document.signers(context.domain)
        if own_member is None or own_member.is_observer or own_member.owner in signers:
            continue
        if isinstance(document, Ballot):
            if is_ordered(context, document.vote):
                continue
            kind, needed = (
                "A vote",
                f", and {votes_needed(context.view, context.config.min_decision_signatures)} signatures are needed",
            )
        else:
            with suppress(InvitationRefused):
                require_enough_inviter_signatures(
                    document, context.domain, context.config, context.view, context.clock()
                )
                continue
            kind, needed = "An invitation", ""
        subject = prefix_addresses_with_names(
            describe_ballot_or_invitation(document, context.manifest.min_stake), names
        )
        subject += describe_rollback_target(document, context.summarize())
        if isinstance(document, Ballot) and _expels(document.vote, own_member.owner):
            yield id_, subject, f"The members are voting on this site's membership: {subject}."
            continue
        text = (
            f"{kind} is waiting for your signature: {subject}. It has been signed by "
            f"{format_signers(signers, names)}{needed}."
        )
        yield id_, subject, f"{text}\n  To approve it, run `swarmp2p vote sign {id_}`."

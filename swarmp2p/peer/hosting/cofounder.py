"""What a co-founder's peer signs: the terms that its site approves, and whatever follows from decisions that count.

Everything else waits for a person or a program, which finds it in `proposals()` or `swarmp2p vote list`.
"""

import json
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.audit.record import Record, load_own_record, record_path
from swarmp2p.control.terms.founder_agreement import agree
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.pending_decisions import follows_from_orders, is_on_chain, list_decisions
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import (
    CONTINUE,
    RETURN,
    Admission,
    Entry,
    Fact,
    InvitationSignature,
    Restoration,
    Revocation,
    SeatOffer,
)
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.contract_events import Acquitted, Expelled
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import NO_ADDRESS, Address
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import MODEL_KINDS, list_saved_models, read_latest_merge
from swarmp2p.peer.hosting.granted_invitations import sign_due_invitations
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings
from swarmp2p.peer.hosting.ticket_messages import MembershipOffer

_log = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0
_RETRY_DELAY = 30.0
_MAX_ENTRIES_PER_REQUEST = 500
"""A request may have 512 KiB, and an entry has less than one."""
_SETTINGS_OF_ONE_PART = ("genesis", "max_rounds", "initial_members", "founders")
"""The signed settings in which the parts of one experiment differ."""


async def keep_signing(
    file: RosterFile,
    key: Key,
    terms: Manifest,
    domain: bytes,
    read_view: Callable[[], View],
    now: Callable[[], float],
    *,
    follows_orders: bool,
) -> None:
    """Sign what needs nobody's attention, until cancelled. Without `follows_orders`, that is only what the chain shows."""

    def sign(roster: Roster, view: View) -> None:
        def is_implied(fact: Fact) -> bool:
            is_ordered = follows_orders and follows_from_orders(fact, roster, terms, view, now())
            return is_ordered or is_on_chain(fact, roster, view)

        unsigned = (decision for decision in list_decisions(roster, terms) if key.address not in decision.signers)
        file.endorse([entry for decision in unsigned for entry in decision.entries if is_implied(entry.fact)], key)
        if follows_orders:
            file.sign(sign_due_invitations(file.current, terms, domain, key, view.members), key)

    checked = None
    while True:
        roster, view = file.current, read_view()
        if (state := (roster, view.ballot, view.phase, [(each.owner, each.term) for each in view.members])) != checked:
            try:
                await trio.to_thread.run_sync(sign, roster, view)
                checked = state
            except (SwarmError, OSError) as error:
                _log.warning("Could not sign as a co-founder: %s (retrying)", error)
                await trio.sleep(_RETRY_DELAY)
        await trio.sleep(CHECK_INTERVAL)


def list_changed_settings(previous: Manifest, successor: Manifest) -> list[str]:
    """Return the signed settings in which a swarm differs from its predecessor, beyond what every handover changes."""
    old, new = (json.loads(terms.canonical()) for terms in (previous, successor))
    ignored = {*_SETTINGS_OF_ONE_PART, *(["report"] if successor.only_votes else [])}  # Votes disclose the least.
    return sorted(name for name in {*old, *new} - ignored if old.get(name) != new.get(name))


def list_node_urls(terms: Manifest) -> list[str]:
    """Return the chain's nodes that are not reached through a member."""
    return [node for node in terms.rpc if "://" in node]


def find_expelled_in(record: Record) -> list[Address]:
    verdicts = {event.address: event for event in record.history.records if isinstance(event, Expelled | Acquitted)}
    return [key for key, event in verdicts.items() if isinstance(event, Expelled)]


class Cofounder:
    """A co-founder's part in a `RosterFoundingSession`. The methods block.

    Args:
        home: Its home.
        key: Its key.
        file: Its roster.
        previous: The swarm that it takes part in, or None if the proposal is for a new one.
    """

    def __init__(self, home: Path, key: Key, file: RosterFile, previous: Manifest | None) -> None:
        self._home = home
        self._key = key
        self._file = file
        self._previous = previous
        self._has_read_record = False

    def receive(self, offer: MembershipOffer, terms: Manifest) -> None:
        """Store the host's roster, and add the expulsions that this site has recorded, which the host could omit."""
        if self._previous is None and not self._file.current.admissions:
            self._file.adopt_rule(terms)
        self._file.add(self._file.verify(offer.roster))
        if self._previous is not None and not self._has_read_record:
            self._has_read_record = True
            with suppress(SwarmError):
                expelled = find_expelled_in(load_own_record(record_path(self._home, self._previous), self._previous))
                admissions = [each for each in self._file.current.current_admissions if each.key in expelled]
                self._file.sign([Revocation(each.name, each.key, each.ticket) for each in admissions], self._key)

    def only_continues(self, terms: Terms) -> bool:
        """Return whether a proposal has nothing that the founders have not decided.

        That means the same settings and chain, a model that this site has received or an order names, and no further rounds.
        """
        if (previous := self._previous) is None:
            return False
        proposed = terms.manifest
        roster = self._file.current
        models = {digest for kind in MODEL_KINDS for digest, _ in list_saved_models(self._home, kind)}
        models |= {
            bytes.fromhex(each.digest) for each in roster.facts(Restoration) if each.contract == previous.contract
        }
        limits = [previous.max_rounds]
        limits += [
            each.arg
            for each in roster.orders
            if each.contract == previous.contract and each.action in (CONTINUE, RETURN)
        ]
        if (raised := roster.round_limits.get(previous.contract)) is not None:
            limits.append(raised.rounds)
        merges = read_latest_merge(self._home, previous.contract).merges
        return (
            not list_changed_settings(previous, proposed)
            and terms.validators == NodeSettings.load(self._home).genesis
            and {*list_node_urls(proposed)} <= {*list_node_urls(previous)}
            and proposed.genesis in {previous.genesis, *models}
            and min(merges + proposed.max_rounds, UNLIMITED_ROUNDS) <= max(limits)
        )

    def sign(self, offer: MembershipOffer, terms: Manifest) -> list[str] | None:
        """Return the agreement to approved terms, or once they have a contract, sign the invitations to it.

        Raises:
            InvitationRefused: If the terms would change the signing rule.
        """
        file, key = self._file, self._key
        roster = file.current
        roster.rule.require_kept_by(terms, roster.revoked)
        if terms.contract == NO_ADDRESS:
            if len(terms.founders) <= len(roster.rule.cofounders):  # A revoked founder's signatures will stop counting.
                file.endorse([entry for entry in roster.counted if entry.fact.is_decision], key)
            return [str(terms.cid), agree(terms, key).signature.hex()]
        entries = [entry for decision in list_decisions(roster, terms) for entry in decision.entries]
        file.endorse([entry for entry in entries if self._comes_with_terms(entry.fact, offer, terms)], key)
        domain = domain_separator(Domain(terms.chain_id, terms.contract, bytes.fromhex(offer.salt)), keccak256)
        file.sign(sign_due_invitations(file.current, terms, domain, key), key)
        return None

    def _comes_with_terms(self, fact: Fact, offer: MembershipOffer, terms: Manifest) -> bool:
        """Return whether approving terms includes a decision: that their founders are members, and seats on their chain."""
        if isinstance(fact, SeatOffer):
            return bool(offer.genesis) and offer.genesis != NodeSettings.load(self._home).genesis
        if not isinstance(fact, Admission) or fact.key not in terms.founders:
            return False
        if self._previous is None:
            return True
        own = Invitation.load(self._home / INVITATION_FILE).invite
        return not fact.seat and fact.max_weight <= own.max_weight and fact.expires <= own.expires + SECONDS_PER_DAY

    def list_unsent(self, offer: MembershipOffer) -> list[dict[str, Any]]:
        """Return this founder's entries that an offer lacks. Those for which the host waits come last."""

        def is_awaited(entry: Entry) -> bool:
            return isinstance(entry.fact, InvitationSignature) and entry.fact.key == self._file.founder

        known = {Entry.parse(entry).id for entry in offer.roster}
        own = [entry for entry in self._file.current.entries.values() if entry.cofounder == self._key.address]
        unsent = sorted((entry for entry in own if entry.id not in known), key=is_awaited)
        return [entry.to_json() for entry in unsent[:_MAX_ENTRIES_PER_REQUEST]]

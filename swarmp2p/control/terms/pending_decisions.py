"""The decisions in a roster that lack signatures: how founders see them, and which ones need nobody's attention."""

import hashlib
from collections import defaultdict
from dataclasses import dataclass, field, replace

from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import (
    CONTINUE,
    RETURN,
    ROLLBACK,
    STOP,
    Admission,
    Deletion,
    Entry,
    Fact,
    GoodModel,
    Release,
    Renewal,
    Restoration,
    Revocation,
    RoundLimit,
    SeatOffer,
    VoteOrder,
    WeightLimit,
)
from swarmp2p.control.terms.signed_document import format_timestamp
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.unixfs import cid_text

DECISION_ID_PREFIX = "decision-"
_ID_DIGITS = 32


@dataclass(frozen=True, slots=True)
class Decision:
    """A founder's decision that waits for the signatures of other founders.

    Attributes:
        id: The ID with which a founder signs it.
        action: "admit", "revoke", "renew", "seat", "limit", "release", "delete", "stop", "rollback", "return" or "continue".
        description: What it decides, such as "revoke lathe (0x…)".
        signers: The addresses of the founders that have signed it.
        needed: The number of signatures that it needs in all.
        member: The name of the member to admit or revoke, and otherwise None.
        entries: The roster's entries on the facts that it consists of.
    """

    id: str
    action: str
    description: str
    signers: tuple[Address, ...]
    needed: int
    member: str | None
    entries: tuple[Entry, ...] = field(repr=False)


def list_decisions(roster: Roster, terms: Manifest) -> list[Decision]:
    """Return the pending decisions that could take effect in a swarm. The facts of one call or command are one decision."""
    groups: dict[object, list[list[Entry]]] = defaultdict(list)
    for _, entries in sorted(roster.pending.items()):
        if _can_take_effect(fact := entries[0].fact, roster, terms.contract):
            groups[_group_of(fact)].append(entries)
    decisions = []
    for group in groups.values():
        entries = [first for first, *_ in group]
        signers = set.intersection(*({entry.cofounder or terms.founders[0] for entry in each} for each in group))
        digest = hashlib.sha256("".join(entry.subject for entry in entries).encode()).hexdigest()
        facts = [entry.fact for entry in entries]
        action, description = _describe(facts, roster)
        decisions.append(
            Decision(
                id=DECISION_ID_PREFIX + digest[:_ID_DIGITS],
                action=action,
                description=description,
                signers=(*sorted(signers),),
                needed=roster.rule.quorum,
                member=facts[0].name if isinstance(facts[0], Admission | Revocation) else None,
                entries=(*entries,),
            )
        )
    return sorted(decisions, key=lambda decision: getattr(decision.entries[0].fact, "id", 0))


def list_open_decisions(roster: Roster, terms: Manifest, view: View) -> list[Decision]:
    """Return the pending decisions, without those that only copy a membership from the contract."""
    decisions = list_decisions(roster, terms)
    return [each for each in decisions if not all(is_on_chain(entry.fact, roster, view) for entry in each.entries)]


def find_decision(roster: Roster, terms: Manifest, id_: str, signer: Address) -> Decision:
    """Return a pending decision for a founder to sign. Raise `ConfigError` for another ID, or for any other `signer`."""
    if signer not in terms.founders:
        raise ConfigError(f"Only the swarm's founders can sign {id_}.", "Use the home directory of a founder.")
    for decision in list_decisions(roster, terms):
        if decision.id == id_:
            return decision
    raise ConfigError(
        f"No pending decision has the ID {id_}.", "List the pending ones with proposals() or `swarmp2p vote list`."
    )


def _can_take_effect(fact: Fact, roster: Roster, contract: Address) -> bool:
    match fact:
        case Admission():  # A second use of a ticket would revoke one of the two keys.
            is_known = fact.key in roster.admissions or fact.key in roster.revoked
            return not (is_known or fact.ticket in roster.used_tickets or fact.ticket in roster.revoked_tickets)
        case Renewal():
            return fact.key not in roster.revoked and fact.expires > roster.expiries.get(fact.key, fact.expires)
        case VoteOrder():
            is_overtaken = any(order.contract == contract and order.id > fact.id for order in roster.orders)
            return fact.contract == contract and not is_overtaken and str(fact.id) not in roster.outcomes
        case RoundLimit():
            present = roster.round_limits.get(contract)
            return fact.contract == contract and (present is None or present.id < fact.id)
        case Release():  # A name never changes its model.
            return fact.name not in roster.all_releases and fact.contract not in roster.deleted
        case Deletion():
            return contract.hex() not in fact.contracts.split()
        case WeightLimit():
            return fact.key not in roster.revoked
    return True


def _group_of(fact: Fact) -> object:
    match fact:
        case Renewal():
            return fact.KIND, fact.expires
        case Revocation():
            return fact.KIND, fact.name
        case SeatOffer():
            return fact.KIND
    return fact


def _describe(facts: list[Fact], roster: Roster) -> tuple[str, str]:
    """Return the action and the description. Members are named as the roster knows them, and not as the signer claims."""

    def list_keys(keys: set[Address]) -> str:
        return ", ".join(f"{roster.names.get(key, 'a key')} (0x{key.hex()})" for key in sorted(keys))

    def describe_limit(contract: Address, rounds: int) -> str:
        total = roster.origin_of(contract).earlier_merges + rounds
        return "without a limit" if rounds >= UNLIMITED_ROUNDS else f"to {total} rounds"

    keys = {key for fact in facts if (key := getattr(fact, "key", b""))}
    match fact := facts[0]:
        case Admission():
            renewal = ", renewed automatically in a swarm without an end" if fact.is_renewable else ""
            seat = ", with a validator's seat" if fact.seat else ""
            return "admit", (
                f"admit {fact.name} (0x{fact.key.hex()}) for {fact.duration / SECONDS_PER_DAY:g} days, until "
                f"{format_timestamp(fact.expires)}{renewal}, with a weight of at most {fact.max_weight}{seat}"
            )
        case Revocation():
            tickets = {each.ticket for each in facts if isinstance(each, Revocation)}
            keys |= {admission.key for admission in roster.admissions.values() if admission.ticket in tickets}
            return "revoke", f"revoke {list_keys(keys) or f'the ticket of {fact.name}'}"
        case Renewal():
            return "renew", f"renew {list_keys(keys)} until {format_timestamp(fact.expires)}"
        case RoundLimit():
            return CONTINUE, f"continue {describe_limit(fact.contract, fact.rounds)}"
        case WeightLimit():
            return "limit", f"limit the weight of {list_keys(keys)} to {fact.max_weight}"
        case Release():
            model = cid_text(bytes.fromhex(fact.digest), fact.size)
            return "release", f"release the model {model} as {fact.name}"
        case Deletion():
            contracts = ", ".join(f"0x{each}" for each in fact.contracts.split())
            return "delete", f"delete the experiment {fact.name!r} ({contracts}) with its models and releases"
        case Restoration():
            return (
                RETURN,
                f"{describe_restoration(fact, roster)}, and continue {describe_limit(fact.contract, fact.arg)}",
            )
        case VoteOrder():
            descriptions = {
                STOP: "stop",
                ROLLBACK: f"roll back to the contract's round {fact.arg}",
                CONTINUE: f"continue {describe_limit(fact.contract, fact.arg)}",
                RETURN: f"return to the best model, and continue {describe_limit(fact.contract, fact.arg)}",
            }
            return fact.action, descriptions.get(fact.action, fact.action)
    return "seat", f"offer a validator's seat, with a membership that has no end, to {list_keys(keys)}"


def describe_restoration(order: Restoration, roster: Roster) -> str:
    """Return the words for an order to return to a model. It is called a release only if the roster agrees."""
    release = roster.all_releases.get(order.release)
    if release is not None and release.digest == order.digest:
        return f"return to the release {release.name}"
    if any((each.contract, each.digest) == (order.contract, order.digest) for each in roster.facts(GoodModel)):
        return f"return to the last good model{f', of round {order.training_round}' if order.training_round else ''}"
    return f"return to the model with the digest {order.digest}"


def find_same_decision(fact: Fact, roster: Roster) -> Entry | None:
    """Return a pending entry that differs from a new decision only in when it was made, so that signatures add up."""
    intent = _intent_of(fact)
    contract = getattr(fact, "contract", b"")
    for first, *_ in roster.pending.values():
        if _intent_of(first.fact) == intent and _can_take_effect(first.fact, roster, contract):
            return first
    return None


def _intent_of(fact: Fact) -> Fact:
    match fact:
        case Admission():
            return replace(fact, time=0, duration=0, expires=fact.expires if fact.ticket == fact.key.hex() else 0)
        case Renewal():
            return replace(fact, expires=fact.expires // SECONDS_PER_DAY)
        case Restoration():  # The swarm trains on while the founders decide.
            return replace(fact, id=0, round=0, ballot=0)
        case VoteOrder() | RoundLimit() | Release() | Deletion() | WeightLimit():
            return replace(fact, id=0)
    return fact


def is_on_chain(fact: Fact, roster: Roster, view: View) -> bool:
    """Return whether a decision grants no more than a membership that the contract has accepted with an invitation."""
    if not isinstance(fact, Admission | Renewal) or (member := view.owned_by(fact.key)) is None:
        return False
    if not member.status.enrolled or fact.expires > member.expires:
        return False
    if isinstance(fact, Renewal):
        return True
    has_no_extras = fact.ticket == fact.key.hex() and not (fact.seat or fact.is_renewable)
    return has_no_extras and fact.max_weight == member.max_weight and fact.key not in roster.admissions


def follows_from_orders(fact: Fact, roster: Roster, terms: Manifest, view: View, now: float) -> bool:
    """Return whether a decision only executes one that counts, as a renewal in a swarm without an end does."""
    if isinstance(fact, Renewal) and (admission := roster.admissions.get(fact.key)) is not None:
        is_automatic = admission.is_renewable and terms.max_rounds == UNLIMITED_ROUNDS
        return fact.key in roster.seated or (
            is_automatic and fact.expires <= now + admission.duration + SECONDS_PER_DAY
        )
    if not isinstance(fact, VoteOrder) or isinstance(fact, Restoration) or fact.contract != terms.contract:
        return False
    limit = roster.raised_limit(terms.contract, view)
    if fact.action == CONTINUE and limit is not None and fact.arg == limit.rounds:
        return True
    order = roster.open_order(terms.contract)
    if order is None or isinstance(order, Restoration):
        return False
    if order.action == RETURN:  # The vote that has the same effect.
        return (fact.action, fact.arg) in ((CONTINUE, order.arg), (ROLLBACK, view.best_round))
    is_overtaken = fact.action == ROLLBACK and view.best_round > fact.arg
    return fact == replace(order, ballot=view.ballot) and not is_overtaken

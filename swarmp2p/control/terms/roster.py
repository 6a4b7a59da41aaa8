"""The roster, which answers whether a key may take part in the swarms of one founder and its co-founders.

It is a set of signed facts that only grows. Merging two copies is their union, so an old backup cannot undo anything.
Only the facts with the signatures that the `SigningRule` asks for count.
The contract still decides who may submit, and the members' peers bring it in line with the roster.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from enum import Enum
from functools import cached_property

from swarmp2p.control.terms.handover_format import decode_handover
from swarmp2p.control.terms.roster_facts import (
    STOP,
    Admission,
    AutomaticRenewal,
    Completion,
    Deletion,
    DeletionReceipt,
    Entry,
    Fact,
    GoodModel,
    Growth,
    Handover,
    HelpingFounder,
    Move,
    Origin,
    Pause,
    PrivateUpdates,
    Relays,
    Release,
    Renewal,
    Restoration,
    Revocation,
    RoundLimit,
    SeatOffer,
    StatedSettings,
    VoteOrder,
    WeightLimit,
    Withdrawal,
)
from swarmp2p.control.terms.signing_rule import SigningRule
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.handover import EarlierModel, EarlierTraining
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.types import NO_DIGEST, Address, Digest, Phase, Status, StopReason


class Standing(Enum):
    """The rights of a key."""

    MEMBER = "member"
    """Everything."""
    ADMITTED = "admitted"
    """Get an invitation from the founder, and use the chain to enroll with it."""
    EXPIRED = "expired"
    STRANGER = "stranger"
    """Nothing, unless it shows a ticket or an invitation."""
    REVOKED = "revoked"
    """Nothing, whatever it shows."""


class Roster:
    """An immutable copy of a roster.

    Attributes:
        entries: The signatures by ID, without the redundant ones and those that the rule does not allow.
        counted: One entry for each fact that counts.
        pending: The entries of each decision that lacks signatures, by `Entry.subject`.
        reported: The revoked keys that a stored roster lists without a signed fact. They are not passed on.
    """

    def __init__(
        self, entries: Iterable[Entry] = (), reported: Iterable[Address] = (), rule: SigningRule | None = None
    ) -> None:
        self.rule = rule or SigningRule()
        self.reported = frozenset(reported)
        signatures: dict[str, dict[Address, Entry]] = defaultdict(dict)
        for entry in filter(self.rule.allows, entries):
            signatures[entry.subject][entry.cofounder] = entry

        # From the highest version down, so that a fact which counts hides the lower ones, and a pending one does not.
        groups = [[*by_signer.values()] for by_signer in signatures.values()]
        groups.sort(key=lambda group: ((group[0].fact.version or (0, 0))[1], group[0].subject), reverse=True)
        superseded: set[object] = set()
        kept: list[Entry] = []
        self.counted: list[Entry] = []
        self.pending: dict[str, list[Entry]] = {}
        for group in groups:
            first = group[0]
            version = first.fact.version
            topic = first.subject if version is None else (first.fact.KIND, version[0])
            if topic in superseded:
                continue
            kept += group
            if len(group) >= self.rule.count_needed_signatures(first.fact):
                superseded.add(topic)
                self.counted.append(first)
            else:
                self.pending[first.subject] = group
        self.counted.sort(key=lambda entry: entry.subject)
        self.entries = dict(sorted(((entry.id, entry) for entry in kept), key=lambda item: item[0]))

    def union(self, other: "Roster") -> "Roster":
        """Return the facts of both copies. The result is this object if the other one adds nothing."""
        merged = Roster([*self.entries.values(), *other.entries.values()], self.reported | other.reported, self.rule)
        return self if (merged.digest, merged.reported) == (self.digest, self.reported) else merged

    @cached_property
    def digest(self) -> str:
        return hashlib.sha256("".join(self.entries).encode()).hexdigest()

    def facts[FactT: Fact](self, kind: type[FactT]) -> list[FactT]:
        return [entry.fact for entry in self.counted if isinstance(entry.fact, kind)]

    def proposed[FactT: Fact](self, kind: type[FactT]) -> list[FactT]:
        """Return the pending decisions of one kind."""
        return [first.fact for first, *_ in self.pending.values() if isinstance(first.fact, kind)]

    def standing(self, key: Address, member: Member | None, now: float) -> Standing:
        """Return what a key may do. Every connection, ticket, relay and chain proxy asks this.

        `member` is the contract's entry for the key, if the caller has one.
        """
        if key in self.revoked or (member is not None and member.owner in self.revoked):
            return Standing.REVOKED
        if member is not None and member.is_authorized(now):
            return Standing.MEMBER
        is_enrolled = member is not None and member.status.enrolled
        has_departed = member is not None and not is_enrolled and (member.term > 0 or member.status is Status.BARRED)
        if has_departed or not (is_enrolled or key in self.admissions):
            return Standing.STRANGER
        return Standing.ADMITTED if self.expiries.get(key, 0) >= now else Standing.EXPIRED

    # Members

    @cached_property
    def _admissions_in_order(self) -> list[Admission]:
        return sorted(self.facts(Admission), key=lambda admission: (admission.time, admission.key))

    @cached_property
    def admissions(self) -> dict[Address, Admission]:
        """The first admission of each key, including the revoked ones."""
        return {admission.key: admission for admission in reversed(self._admissions_in_order)}

    @cached_property
    def used_tickets(self) -> dict[str, Admission]:
        """The first use of each ticket."""
        return {admission.ticket: admission for admission in reversed(self._admissions_in_order)}

    @cached_property
    def revoked_tickets(self) -> frozenset[str]:
        return frozenset(revocation.ticket for revocation in self.facts(Revocation) if revocation.ticket)

    @cached_property
    def withdrawn_tickets(self) -> frozenset[str]:
        return frozenset(withdrawal.ticket for withdrawal in self.facts(Withdrawal))

    @cached_property
    def revoked(self) -> frozenset[Address]:
        """The keys that are refused. They include any that a restored founder has admitted with a used ticket."""
        by_ticket = (
            admission.key
            for admission in self._admissions_in_order
            if admission.ticket in self.revoked_tickets or self.used_tickets[admission.ticket].key != admission.key
        )
        by_key = filter(None, (revocation.key for revocation in self.facts(Revocation)))
        return self.reported.union(by_ticket, by_key)

    @cached_property
    def current_admissions(self) -> list[Admission]:
        return [admission for key, admission in self.admissions.items() if key not in self.revoked]

    @cached_property
    def names_without_successor(self) -> list[str]:
        """The names on revoked tickets, unless a key in good standing has been admitted under the same name since."""
        replaced = {admission.name for admission in self.current_admissions}
        return sorted({revocation.name for revocation in self.facts(Revocation)} - replaced)

    @cached_property
    def expiries(self) -> dict[Address, int]:
        """The time until which each admitted key may be a member."""
        renewed = {renewal.key: renewal.expires for renewal in self.facts(Renewal)}
        return {key: max(admission.expires, renewed.get(key, 0)) for key, admission in self.admissions.items()}

    @cached_property
    def weight_limits(self) -> dict[Address, int]:
        """The limits that the founder has set after an admission."""
        return {limit.key: limit.max_weight for limit in self.facts(WeightLimit)}

    def max_weight(self, key: Address, member: Member | None = None) -> int:
        """Return the limit that an admitted key should have. `member` is its entry in the contract. An observer keeps 0."""
        if member is not None and member.status.enrolled:
            return member.max_weight and self.weight_limits.get(key, member.max_weight)
        return self.weight_limits.get(key) or self.admissions[key].max_weight

    @cached_property
    def names(self) -> dict[Address, str]:
        revoked = {revocation.key: revocation.name for revocation in self.facts(Revocation) if revocation.key}
        return revoked | {key: admission.name for key, admission in self.admissions.items()}

    @cached_property
    def renewing_contracts(self) -> frozenset[Address]:
        return frozenset(fact.contract for fact in self.facts(AutomaticRenewal))

    def has_helping_founder(self, contract: Address) -> bool:
        """Return whether a founder without a learner may be a swarm's hub. An experiment's first part decides that."""
        return HelpingFounder(self.first_part(contract)) in self.facts(HelpingFounder)

    def namesakes(self, key: Address) -> list[Address]:
        """Return the other keys with the name of `key`, such as those of the devices that it has replaced."""
        return [other for other, name in self.names.items() if other != key and name == self.names.get(key)]

    @cached_property
    def private_updates(self) -> dict[tuple[Address, Address], int]:
        """A lower bound on the number of updates with a privacy budget, by contract and key."""
        facts = sorted(self.facts(PrivateUpdates), key=lambda fact: fact.count)
        return {(fact.contract, fact.key): fact.count for fact in facts}

    @cached_property
    def seated(self) -> frozenset[Address]:
        """The keys that have agreed to run a validator, with their ticket or later."""
        taken = (offer.key for offer in self.facts(SeatOffer) if offer.is_taken and offer.key in self.offered_seats)
        return frozenset([*taken, *(key for key, admission in self.admissions.items() if admission.seat)])

    @cached_property
    def offered_seats(self) -> frozenset[Address]:
        """The keys that may take a seat. With a quorum, the host's record of a taken seat is no offer."""
        return frozenset(offer.key for offer in self.facts(SeatOffer) if offer.is_decision or self.rule.quorum == 1)

    # Experiments

    @cached_property
    def moves(self) -> dict[Address, Move]:
        """The latest move to each contract."""
        return {move.contract: move for move in sorted(self.facts(Move), key=lambda move: move.id)}

    @cached_property
    def origins(self) -> dict[Address, Origin]:
        return {origin.contract: origin for origin in self.facts(Origin)}

    @cached_property
    def continued(self) -> frozenset[Address]:
        """The swarms whose experiment has a later part."""
        return frozenset(origin.source for origin in self.origins.values() if not origin.start_from)

    def origin_of(self, contract: Address) -> Origin:
        """Return where a swarm's initial model comes from. For a new model, `source` is empty and the counts are 0."""
        return self.origins.get(contract) or Origin(contract, b"", 0)

    def first_part(self, contract: Address) -> Address:
        """Return the swarm with which a swarm's experiment began."""
        while (origin := self.origin_of(contract)).source and not origin.start_from:
            contract = origin.source
        return contract

    def stated_settings(self, contract: Address) -> StatedSettings | None:
        """Return the chosen terms of a swarm's experiment, if the roster has them."""
        first = self.first_part(contract)
        return next((fact for fact in self.facts(StatedSettings) if fact.contract == first), None)

    def earlier_training(self, contract: Address, genesis: Digest = NO_DIGEST) -> EarlierTraining:
        """Return what a swarm with the initial model `genesis` has inherited."""
        if not (origin := self.origin_of(contract)).source:
            return EarlierTraining()
        fact = next((fact for fact in self.facts(Handover) if fact.contract == contract), None)
        if fact is not None and (earlier := decode_handover(fact)) is not None:
            return replace(earlier, revoked=self.revoked)
        # Without a `Handover`, only the number of merges is known.
        merges = self._count_earlier_merges(contract)
        number = 0 if origin.start_from.endswith(":best") else merges
        initial = EarlierModel(genesis, number, MergeTally(uncounted_merges=number), origin.earlier_rounds)
        return EarlierTraining(merges, initial)

    def _count_earlier_merges(self, contract: Address) -> int:
        merges: dict[Address, int] = {}
        while contract not in merges and (origin := self.origin_of(contract)).source:
            merges[contract] = origin.merges
            contract = origin.source
        return sum(merges.values())

    @cached_property
    def pauses(self) -> dict[Address, int]:
        """The time until which each swarm is paused."""
        return {pause.contract: pause.until for pause in self.facts(Pause)}

    def successors(self, contract: Address, *, only_ordered: bool = True) -> set[Address]:
        """Return the swarms to which the founder has gone on from this one, in any number of moves."""
        moves = [  # Nobody can stay in a deleted experiment, so any move from there counts as ordered.
            move for move in self.facts(Move) if move.is_ordered or not only_ordered or move.previous in self.deleted
        ]
        reached = {contract}
        while further := {move.contract for move in moves if move.previous in reached} - reached:
            reached |= further
        return reached - {contract}

    def growth_of(self, contract: Address) -> Growth | None:
        """Return how the model of a swarm's experiment differs from the one that it started from, if it does."""
        first = self.first_part(contract)
        return next((fact for fact in self.facts(Growth) if fact.contract == first), None)

    @cached_property
    def deletions(self) -> list[Deletion]:
        return sorted(self.facts(Deletion), key=lambda deletion: deletion.id)

    @cached_property
    def deleted(self) -> frozenset[Address]:
        """The swarms of all deleted experiments."""
        return frozenset(bytes.fromhex(each) for deletion in self.deletions for each in deletion.contracts.split())

    @cached_property
    def _deletion_receipts(self) -> frozenset[DeletionReceipt]:
        return frozenset(self.facts(DeletionReceipt))

    def unconfirmed_deletions(self, key: Address) -> list[Deletion]:
        return [each for each in self.deletions if DeletionReceipt(each.id, key) not in self._deletion_receipts]

    # Models

    @cached_property
    def all_releases(self) -> dict[str, Release]:
        """The releases by name. Those of deleted experiments are included, because their names stay taken."""
        newest_first = sorted(self.facts(Release), key=lambda release: (release.id, release.digest), reverse=True)
        return {release.name: release for release in newest_first}

    @cached_property
    def releases(self) -> dict[str, Release]:
        """The releases that members keep, newest first. A rollback to a release makes it the newest one."""
        kept = {name: each for name, each in self.all_releases.items() if each.contract not in self.deleted}
        times = {name: each.id for name, each in kept.items()}
        for order in self.orders:
            if isinstance(order, Restoration) and order.release in kept:
                times[order.release] = max(times[order.release], order.id)
        return {name: kept[name] for name in sorted(kept, key=lambda name: (times[name], name), reverse=True)}

    @cached_property
    def released_models(self) -> frozenset[Digest]:
        return frozenset(bytes.fromhex(release.digest) for release in self.releases.values())

    def good_models(self, contract: Address) -> list[GoodModel]:
        """Return the reports of the remaining members for whom a swarm's best model has collapsed, oldest model first."""
        reports = (each for each in self.facts(GoodModel) if each.contract == contract and each.digest)
        return sorted((each for each in reports if each.key not in self.revoked), key=lambda each: each.contract_round)

    @cached_property
    def relays(self) -> Relays | None:
        return max(self.facts(Relays), key=lambda fact: fact.id, default=None)

    # Orders

    @cached_property
    def outcomes(self) -> dict[str, bool]:
        """Whether each order that has ended took effect, by its `Completion.subject`."""
        completions = sorted(self.facts(Completion), key=lambda completion: completion.took_effect)
        return {completion.subject: completion.took_effect for completion in completions}

    @cached_property
    def unexpelled(self) -> list[Address]:
        """The revoked keys that the founder has not seen expelled, in the order in which members vote on them."""
        return sorted(key for key in self.revoked - self.reported if key.hex() not in self.outcomes)

    @cached_property
    def orders(self) -> list[VoteOrder]:
        """The orders for all of the founder's swarms, oldest first."""
        return sorted(self.facts(VoteOrder), key=lambda order: order.id)

    def open_order(self, contract: Address) -> VoteOrder | None:
        """Return a swarm's latest order, unless it has ended."""
        latest = next((order for order in reversed(self.orders) if order.contract == contract), None)
        return None if latest is None or str(latest.id) in self.outcomes else latest

    @cached_property
    def round_limits(self) -> dict[Address, RoundLimit]:
        return {limit.contract: limit for limit in sorted(self.facts(RoundLimit), key=lambda limit: limit.id)}

    def raised_limit(self, contract: Address, view: View) -> RoundLimit | None:
        """Return the higher limit to which a swarm should continue. Any early stop after its signing cancels it."""
        limit = self.round_limits.get(contract)
        if limit is None or limit.rounds <= view.max_rounds:
            return None
        if any(order.contract == contract and order.action == STOP and order.id > limit.id for order in self.orders):
            return None
        has_stopped_early = view.phase is Phase.STOPPED and view.stop_reason is not StopReason.MAX_ROUNDS
        return None if has_stopped_early and view.round != limit.round else limit

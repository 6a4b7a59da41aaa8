"""The members and the founder's orders as users see them, derived from the roster and the contract's state."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from multiformats import CID

from swarmp2p.control.terms.ballot import votes_needed
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.pending_decisions import describe_restoration, list_decisions, list_open_decisions
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import (
    CONTINUE,
    RETURN,
    ROLLBACK,
    STOP,
    Deletion,
    Release,
    Renewal,
    Restoration,
    Revocation,
    VoteOrder,
    WeightLimit,
)
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.core.types import Address, Phase, Status
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from swarmp2p.peer.status.status_text import list_first_names

_RETURN_DESCRIPTION = "return to the best model"
_MAX_UNIX_TIME = 2**37


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A member of a swarm, a former member, or the unused ticket of a future one.

    Attributes:
        name: The name on its ticket. A member without a ticket is named by its address.
        state: "active" if rounds wait for it, "idle" if it has missed too many, or "observer". Otherwise, "invited" or
            "ticket expired" for an unused ticket, "not enrolled" if it has not joined this swarm yet or has left,
            "expired" or "revoked".
        address: The address of its key, or None for an unused ticket.
        expires: The end of its membership, or of its ticket's validity. None if it is revoked.
        last_round: The last round to which it submitted an update, or None if it has not or is no longer enrolled.
        seat: Whether it has a validator's seat, or its ticket carries one.
        max_weight: The limit on its weight, or None if it has none or does not train.
        last_good_round: If the best model has collapsed on its validation data, the round of the model that it has kept.
            That is 0 if the round is unknown.
    """

    name: str
    state: str
    address: str | None
    expires: datetime | None
    last_round: int | None
    seat: bool
    max_weight: int | None = None
    last_good_round: int | None = None


@dataclass(frozen=True, slots=True)
class ReleaseInfo:
    """A name for one merged model, which the members keep. `str` describes it in a sentence.

    Attributes:
        name: The name, which never stands for another model.
        cid: The model's CID.
        training_round: The round that merged it, from the start of the training, or None if that is unknown.
        time: When it was released.
        proposal: While other founders have to sign the release, the ID with which they do so.
    """

    name: str
    cid: CID
    training_round: int | None
    time: datetime
    proposal: str | None = None

    def __str__(self) -> str:
        origin = "" if self.training_round is None else f", from round {self.training_round}"
        if self.proposal is None:
            return f"The release {self.name} is {self.cid}{origin}."
        return f"The release {self.name} of {self.cid}{origin} waits for other founders to sign {self.proposal}."


@dataclass(frozen=True, slots=True)
class Order:
    """The progress of one of the founder's orders. `str` describes it in a sentence.

    Attributes:
        action: "revoke", "renew", "limit", "delete", "stop", "rollback", "return" or "continue", and while signatures are
            missing, "admit", "seat" or "release".
        description: What was ordered, such as "revoke lathe".
        state: "pending", "done", or "cancelled" if a later order or the swarm's end has overtaken it.
        waits_for: What a pending order still needs, and otherwise None.
        member: The name of the member to revoke, admit or limit, and otherwise None.
        proposal: While other founders have to sign the order, the ID with which they do so.
        experiment: The name of the experiment to delete, and otherwise None.
        confirmed_by: The names of the members that have confirmed a deletion.
        remains: What a deletion does not remove.
    """

    action: str
    description: str
    state: str
    waits_for: str | None = None
    member: str | None = None
    proposal: str | None = None
    experiment: str | None = None
    confirmed_by: tuple[str, ...] = ()
    remains: str = ""

    def __str__(self) -> str:
        progress = f"is {self.state}" if self.waits_for is None else f"waits for {self.waits_for}"
        confirmed = f" Confirmed by: {list_first_names(self.confirmed_by)}." if self.confirmed_by else ""
        return f"The order to {self.description} {progress}.{confirmed}"


def list_releases(roster: Roster, manifest: Manifest) -> list[ReleaseInfo]:
    """Return the releases, with the newest one last."""
    return [describe_release(release, roster, manifest) for release in reversed(roster.releases.values())]


def describe_release(release: Release, roster: Roster, manifest: Manifest) -> ReleaseInfo:
    proposal = None
    for decision in [] if release.name in roster.all_releases else list_decisions(roster, manifest):
        fact = decision.entries[0].fact
        if isinstance(fact, Release) and (fact.name, fact.digest) == (release.name, release.digest):
            proposal = decision.id
    model = cid(bytes.fromhex(release.digest), release.size)
    time = datetime.fromtimestamp(min(max(0, release.id) // 1000, _MAX_UNIX_TIME), UTC)
    return ReleaseInfo(release.name, model, release.training_round or None, time, proposal)


def describe_collapse(roster: Roster, manifest: Manifest) -> str:
    """Name the members for which the best model has collapsed, and the way back. Return "" if there are none."""
    if not (reports := roster.good_models(manifest.contract)):
        return ""
    names = name_members(roster, manifest)
    members = [
        names.get(each.key, f"0x{each.key.hex()}") + (f" (round {each.training_round})" if each.training_round else "")
        for each in reports
    ]
    return (
        f"The best model is far worse than an earlier one for {list_first_names(members)}. If a member's data is faulty, "
        'revoke it. Then return to the last good model with roll_back("good") or `swarmp2p fleet --rollback good`.'
    )


def list_members(
    roster: Roster,
    manifest: Manifest,
    view: View,
    now: float,
    tickets: Mapping[str, IssuedInvitationTicket],
    *,
    has_validators: bool = False,
) -> list[MemberInfo]:
    """Return the founder, and then the others by name, with revoked keys before their replacements."""
    names = name_members(roster, manifest)
    enrolled = {member.owner: member for member in view.members if member.status.enrolled}
    seated = list_seats(roster, manifest, has_validators=has_validators)
    good_rounds = {each.key: each.training_round for each in roster.good_models(manifest.contract)}
    infos = []
    for key in {*enrolled, *roster.names}:
        member = enrolled.get(key)
        expires = roster.expiries.get(key, 0) if member is None else member.expires
        state = "revoked" if key in roster.revoked else _describe_state(member, view, expires, now)
        infos.append(
            MemberInfo(
                name=names.get(key, f"0x{key.hex()}"),
                state=state,
                address=f"0x{key.hex()}",
                expires=None if state == "revoked" or not expires else datetime.fromtimestamp(expires, UTC),
                last_round=None if member is None else member.last_round or None,
                seat=key in seated,
                max_weight=None if member is None else _as_limit(member.max_weight),
                last_good_round=good_rounds.get(key),
            )
        )
    for name, issued in tickets.items():
        if issued.is_revoked and issued.address not in roster.names:
            infos.append(MemberInfo(name, "revoked", None, None, None, seat=False))
        elif not issued.used and name not in {admission.name for admission in roster.current_admissions}:
            state = "ticket expired" if issued.has_expired else "invited"
            has_seat = issued.seat and has_validators
            infos.append(
                MemberInfo(name, state, None, issued.valid_until, None, has_seat, _as_limit(issued.max_weight))
            )
    founder = f"0x{manifest.founders[0].hex()}"
    return sorted(
        infos, key=lambda info: (info.address != founder, info.name, info.state != "revoked", info.address or "")
    )


def _as_limit(max_weight: int) -> int | None:
    return max_weight if 0 < max_weight < MAX_MEMBER_AGGREGATION_WEIGHT else None


def list_seats(roster: Roster, manifest: Manifest, *, has_validators: bool) -> set[Address]:
    """Return the members with a seat. The roster also keeps seats while the swarm uses another kind of chain."""
    return {manifest.founders[0], *roster.seated} - roster.revoked if has_validators else set()


def _describe_state(member: Member | None, view: View, expires: int, now: float) -> str:
    if 0 < expires < now:
        return "expired"
    if member is None:
        return "not enrolled"
    if member.is_observer:
        return "observer"
    return "active" if view.active >> member.index & 1 else "idle"


def name_members(roster: Roster, manifest: Manifest) -> dict[Address, str]:
    return roster.names | ({manifest.founders[0]: NodeSettings().name} if len(manifest.founders) == 1 else {})


def list_orders(
    roster: Roster, manifest: Manifest, summary: TrainingSummary, connected: Collection[Address] | None = None
) -> list[Order]:
    """Return the revocations, the renewals and the votes that were ordered. `connected` includes the caller, if known."""
    report = _OrderReport(roster, manifest, summary, connected)
    votes = [report.describe_vote(order) for order in roster.orders if order.contract == manifest.contract]
    if (cause := _find_executed_return(roster, manifest.contract)) is not None:
        votes.insert(0, Order(RETURN, _describe_return(cause, roster), "done"))
    renewals = [report.describe_renewals()] if roster.facts(Renewal) else []
    return [
        *report.describe_revocations(),
        *renewals,
        *report.describe_weight_limits(),
        *report.describe_deletions(),
        *votes,
        *report.describe_raised_limit(),
        *report.describe_unsigned(),
    ]


def _describe_return(order: VoteOrder, roster: Roster) -> str:
    return describe_restoration(order, roster) if isinstance(order, Restoration) else _RETURN_DESCRIPTION


def _find_executed_return(roster: Roster, contract: Address) -> VoteOrder | None:
    """Return the order to return whose result a swarm is. It was given in its predecessor."""
    source = roster.origin_of(contract).source
    returns = (order for order in roster.orders if order.contract == source and order.action == RETURN)
    return next((order for order in returns if roster.outcomes.get(str(order.id))), None)


def find_order(orders: Sequence[Order], action: str, subject: str) -> Order:
    """Return the last order with an action on a member or an experiment. A limit on an unused ticket needs none."""
    matching = (
        each for each in reversed(orders) if each.action == action and subject in (each.member, each.experiment)
    )
    return next(matching, None) or Order(action, f"{action} {subject}", "done", member=subject)


def describe_renewals(roster: Roster, manifest: Manifest, summary: TrainingSummary) -> Order:
    report = _OrderReport(roster, manifest, summary, None)
    unsigned = (order for order in report.describe_unsigned() if order.action == "renew")
    return next(unsigned, None) or report.describe_renewals()


class _OrderReport:
    def __init__(
        self, roster: Roster, manifest: Manifest, summary: TrainingSummary, connected: Collection[Address] | None
    ) -> None:
        view = summary.view
        self._roster = roster
        self._manifest = manifest
        self._view = view
        self._connected = connected
        self._summary = summary
        self._names = name_members(roster, manifest)
        self._enrolled = [member for member in view.members if member.status.enrolled]
        self._to_expel = [member for member in self._enrolled if member.owner in roster.revoked]

    def describe_revocations(self) -> Iterator[Order]:
        roster = self._roster
        barred = {member.owner for member in self._view.members if member.status is Status.BARRED}
        pending = {member.owner for member in self._to_expel} | ({*roster.unexpelled} - barred)
        names = {self._name(key) for key in roster.revoked} | {fact.name for fact in roster.facts(Revocation)}
        pending_names = set(map(self._name, pending))
        for name in sorted(names):
            if name in pending_names:
                yield Order("revoke", f"revoke {name}", "pending", self._describe_votes("to expel it"), name)
            else:
                yield Order("revoke", f"revoke {name}", "done", member=name)

    def describe_renewals(self) -> Order:
        roster = self._roster
        due = [
            member
            for member in self._enrolled
            if member.owner not in roster.revoked and member.expires < roster.expiries.get(member.owner, 0)
        ]
        if due:
            return Order("renew", "renew the memberships", "pending", f"{self._list(due)} to reach the founder")
        return Order("renew", "renew the memberships", "done")

    def describe_weight_limits(self) -> Iterator[Order]:
        roster = self._roster
        enrolled = {member.owner: member for member in self._enrolled}
        for key, limit in sorted(roster.weight_limits.items(), key=lambda item: self._name(item[0])):
            if key in roster.revoked:
                continue
            name = self._name(key)
            description = (
                f"limit the weight of {name} to {limit}" if _as_limit(limit) else f"lift the weight limit of {name}"
            )
            if (member := enrolled.get(key)) is not None and member.max_weight != roster.max_weight(key, member):
                yield Order("limit", description, "pending", f"{self._list([member])} to reach the founder", name)
            else:
                yield Order("limit", description, "done", member=name)

    def describe_deletions(self) -> Iterator[Order]:
        roster = self._roster
        for deletion in roster.deletions:
            admitted = [each for each in roster.admissions.values() if each.time <= deletion.id // 1000]
            keys = {self._manifest.founders[0], *(each.key for each in admitted)}
            missing = {key for key in keys if deletion in roster.unconfirmed_deletions(key)}
            awaited = sorted(map(self._name, missing - roster.revoked))
            yield Order(
                "delete",
                f"delete the experiment {deletion.name!r}",
                "pending" if awaited else "done",
                f"{list_first_names(awaited)} to confirm" if awaited else None,
                experiment=deletion.name,
                confirmed_by=(*sorted(map(self._name, keys - missing)),),
                remains=self._describe_remains(
                    deletion.contracts.split(), sorted(map(self._name, missing & roster.revoked))
                ),
            )

    def _describe_remains(self, contracts: Collection[str], revoked: Sequence[str]) -> str:
        roster = self._roster
        sentences = [
            "The blockchain keeps the members' addresses, their weights, any scores that they reported, and the hashes of "
            "the models and updates, but no model. The roster keeps their names and contributions.",
            "Exported files, backups and copies that others have fetched over IPFS are out of reach.",
        ]
        if revoked:
            sentences.append(f"So are the homes of the revoked members: {list_first_names(revoked)}.")
        heirs = set()
        for move in roster.moves.values():
            source = move.contract
            while source and source.hex() not in contracts:
                source = roster.origin_of(source).source
            if source and move.contract not in roster.deleted:
                heirs.add(move.name)
        if heirs:
            sentences.append(
                f"These experiments started from its model, and keep what it had learned: {', '.join(sorted(heirs))}. To "
                "forget a member, start one without `start_from`, and delete them too."
            )
        return " ".join(sentences)

    def describe_unsigned(self) -> Iterator[Order]:
        for decision in list_open_decisions(self._roster, self._manifest, self._view):
            others = [self._name(key) for key in self._manifest.founders if key not in decision.signers]
            missing = decision.needed - len(decision.signers)
            some = "" if missing == len(others) else f"{missing} of "
            waits_for = f"{some}{list_first_names(others)} to sign {decision.id}"
            fact = decision.entries[0].fact
            member = self._name(fact.key) if isinstance(fact, WeightLimit) else decision.member
            experiment = fact.name if isinstance(fact, Deletion) else None
            yield Order(decision.action, decision.description, "pending", waits_for, member, decision.id, experiment)

    def describe_raised_limit(self) -> Iterator[Order]:
        """Yield the order for more rounds, unless it has become one to vote."""
        roster = self._roster
        limit = roster.raised_limit(self._manifest.contract, self._view)
        if limit is None or ((vote := roster.open_order(limit.contract)) and vote.action == CONTINUE):
            return
        description = f"{self._describe_limit(limit.rounds)} from the latest model"
        if limit.contract in roster.continued:
            yield Order(CONTINUE, description, "done")
        else:
            waits_for = "the founder's peer" if self._view.phase is Phase.STOPPED else "the end of the present rounds"
            yield Order(CONTINUE, description, "pending", waits_for)

    def _describe_limit(self, rounds: int) -> str:
        total = self._summary.rounds - self._view.merged_rounds + rounds
        return "continue without a limit" if rounds == UNLIMITED_ROUNDS else f"continue to {total} rounds"

    def _describe_rollback(self, contract_round: int) -> str:
        round_ = self._summary.round_of_model(contract_round)
        return "roll back to an earlier model" if round_ is None else f"roll back to round {round_}"

    def describe_vote(self, order: VoteOrder) -> Order:
        view = self._view
        descriptions = {
            STOP: "stop",
            ROLLBACK: self._describe_rollback(order.arg),
            CONTINUE: self._describe_limit(order.arg),
            RETURN: _describe_return(order, self._roster),
        }
        description = descriptions.get(order.action, order.action)
        is_open = order == self._roster.open_order(order.contract)
        is_visible = {STOP: view.phase is Phase.STOPPED, CONTINUE: view.round > order.round}.get(order.action)
        has_taken_effect = self._roster.outcomes.get(str(order.id))
        if has_taken_effect and order.action == RETURN and self._connected is not None:
            return Order(order.action, description, "pending", "this peer to follow")  # It is still in the old swarm.
        if has_taken_effect or (is_open and is_visible):
            return Order(order.action, description, "done")
        if not is_open:
            return Order(order.action, description, "cancelled")
        if order.action == RETURN:
            waits_for = "the founder's peer"
        elif self._to_expel:
            waits_for = f"the expulsion of {self._list(self._to_expel)}"
        elif order.ballot != view.ballot:
            waits_for = "the founder's peer to pass it on"
        else:
            waits_for = self._describe_votes("for it")
        return Order(order.action, description, "pending", waits_for)

    def _describe_votes(self, purpose: str) -> str:
        view = self._view
        needed = votes_needed(view, self._manifest.config().min_decision_signatures)
        voters = [item for item in self._enrolled if view.voters >> item.index & 1 and item not in self._to_expel]
        text = f"{needed} members to vote {purpose}"
        if len(voters) < needed:
            return f"{text}, but only {len(voters)} can vote until more have joined or train again"
        return f"{text}, out of {self._list(voters)}"

    def _name(self, key: Address) -> str:
        return self._names.get(key, f"0x{key.hex()}")

    def _list(self, members: Collection[Member]) -> str:
        absent = (
            set() if self._connected is None else {member.address for member in members}.difference(self._connected)
        )
        ordered = sorted(members, key=lambda member: (member.address not in absent, self._name(member.owner)))
        return list_first_names(
            [self._name(member.owner) + (" (not connected)" if member.address in absent else "") for member in ordered]
        )

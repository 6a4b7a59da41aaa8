"""Whose data is in a model, as every result, command and page states it (docs/guides/results/contributions.md).

All figures come from the contract's events, so the members agree on them. Only the reason why a member does not train
can be its own claim. The contract does not know the sites that never joined, so their names depend on the local home.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

from swarmp2p.core.merge_tally import MemberTally, MergeTally
from swarmp2p.core.pickles import accepts_older_pickles
from swarmp2p.core.types import Address

TrainingRole: TypeAlias = Literal[
    "trains", "finished", "evaluates", "unchanged", "no_data", "few_rows", "observes", "left", "absent", "limited",
    "few_steps", "gateway",
]  # fmt: skip

UNWEIGHTED_RULES = frozenset({"coordinate_median", "trimmed_mean", "krum", "multi_krum"})
MIN_MERGES_FOR_WARNING = 2
"""The number of missed or unchanged merges below which a member may just have had a slow start."""

_ROLE_DESCRIPTIONS: Mapping[TrainingRole, str] = {
    "trains": "",
    "finished": "finished training before round {}",
    "evaluates": "only evaluates",
    "unchanged": "training has changed nothing since round {}",
    "no_data": "no new data since round {}",
    "few_rows": "sits out with too few rows since round {}",
    "observes": "only observes or evaluates",
    "left": "no longer a member",
    "absent": "never joined",
    "limited": "most updates scaled down since round {}",
    "gateway": "a gateway of light devices",
    "few_steps": "too few optimizer steps",  # Only stored records have this role.
}


class RoleNotice(NamedTuple):
    """A member's statement that it had a role from the round `since` to at least the round `until`."""

    role: TrainingRole
    since: int
    until: int
    weight: int = 0
    """Its weight if its updates have been limited, because those reach the chain with the weight 1."""


@dataclass(frozen=True, slots=True)
class Invitee:
    """A site that was asked to train, whether or not it has joined. Several invitees may describe the same site."""

    name: str
    """The name on its ticket, or "" for a founder."""
    address: Address | None
    """Its address, or None if nobody has presented its ticket."""
    is_canceled: bool = False
    """Whether its ticket was revoked or declined."""


@accepts_older_pickles
@dataclass(frozen=True, slots=True)
class Contribution:
    """One member's part in the merges that lead to a model. Merges that were rolled back do not count."""

    name: str
    """The member's name at this site, or else its address, or else a placeholder such as "unknown site 1"."""
    address: str
    """The address of the member's owner, which stays the same when its node key is replaced.

    It is empty for a site that never joined, unless this site knows its address.
    """
    merges: int
    """The number of merges that included the member's update."""
    possible_merges: int
    """The number of merges during its membership, or of all merges if it never joined."""
    merge_share: float
    """Its fraction of a merge's total weight, averaged over all merges."""
    data_share: float | None
    """Its fraction of the members' largest declared weights, or None if it has never submitted an update, or has joined
    after the model was merged.

    A replaced device and its replacement divide one such fraction by the lengths of their memberships.
    """
    role: TrainingRole
    """One of "trains", "finished", "evaluates", "unchanged", "no_data", "few_rows", "limited", "gateway", "observes",
    "left" and "absent".
    """
    since_round: int | None
    """The contract's number for the first round in that role, if the member does not train and the round is known."""
    is_mostly_missing: bool
    """Whether it should train, but has missed more than half of its possible merges, and at least two.

    For a site that never joined, it is true if the swarm lacks some of its initial members and does not use `every`.
    """
    since_training_round: int | None = field(default=None, compare=False)
    """The same round as `since_round`, but counted in merges from the start of the training."""
    is_weighted_by_data: bool = field(default=True, compare=False)
    """Whether the swarm's weights stand for amounts of data. They do not if all are 1, as with built-in statistics."""

    @property
    def only_evaluates(self) -> bool:
        """Whether it has only evaluated from the start, so that the model has none of its data."""
        return self.role in ("evaluates", "few_rows") and self.since_round == 1

    @property
    def has_shares(self) -> bool:
        """Whether `merge_share` and `data_share` say how much of the model comes from its data."""
        return self.data_share is not None and self.is_weighted_by_data and not self.only_evaluates

    def describe_role(self) -> str:
        """Return a phrase such as "only evaluates", or "" if the member trains normally."""
        if self.is_mostly_missing and self.role != "absent":
            return "mostly missing"
        return _ROLE_DESCRIPTIONS[self.role].format(self.since_training_round or self.since_round)

    def describe_shares(self) -> str:
        """Return a phrase such as "21% of the weight for 83% of the data", or "" unless `has_shares` is true."""
        if self.data_share is None or not self.has_shares:
            return ""
        return f"{format_share(self.merge_share)} of the weight for {format_share(self.data_share)} of the data"

    def __str__(self) -> str:
        merges = f"in {self.merges} of {self.possible_merges} merges"
        if self.only_evaluates or (self.role == "observes" and not self.possible_merges):
            merges = ""
        return f"{self.name}: {', '.join(filter(None, [merges, self.describe_shares(), self.describe_role()]))}"


def ignores_weights(rule: str) -> bool:
    """Return whether the merge rule with this ID gives all updates the same influence."""
    return rule.partition("/")[0] in UNWEIGHTED_RULES


def format_share(share: float) -> str:
    return "under 1%" if 0 < share < 0.01 else f"{share:.0%}"


def list_contributions(
    tally: MergeTally,
    notices: Mapping[Address, RoleNotice],
    names: Mapping[Address, str],
    *,
    rule: str,
    is_paced: bool,
    initial_members: int = 0,
    invitees: Sequence[Invitee] = (),
    training_round: Callable[[int], int | None] | None = None,
) -> tuple[Contribution, ...]:
    """Return the contributions of all present and former members and of the sites that never joined, sorted by name.

    Args:
        tally: The merges that lead to the model.
        notices: The members' statements, by owner.
        names: The display names, by owner or node key.
        rule: The ID of the merge rule.
        is_paced: Whether the swarm merges at fixed times. Devices that are mostly off are normal there.
        initial_members: The number of training members that the swarm's terms promise.
        invitees: The sites that were asked to train, as far as this site knows them.
        training_round: Converts a round of the contract to that of the training.
    """
    name_by_owner = {
        owner: names.get(bytes.fromhex(owner)) or names.get(bytes.fromhex(member.key)) or f"0x{owner}"
        for owner, member in tally.members.items()
    }
    weights = {
        owner: _find_weight(member, notices.get(bytes.fromhex(owner))) for owner, member in tally.members.items()
    }
    data_weights = _count_data(tally, weights, name_by_owner)
    total_weight = sum(data_weights.values())
    is_weighted_by_data = any(weight > 1 for weight in weights.values())
    contributions = []
    for text, member in tally.members.items():
        owner = bytes.fromhex(text)
        role, since = _find_role(member, notices.get(owner), tally.head_round)
        missed = member.possible_merges - member.merges
        shares = member.equal_shares if ignores_weights(rule) else member.weighted_shares
        is_expected = role in ("trains", "limited") and not is_paced
        contributions.append(
            Contribution(
                name=name_by_owner[text],
                address=f"0x{text}",
                merges=member.merges,
                possible_merges=member.possible_merges,
                merge_share=shares / max(1, tally.merges),
                data_share=data_weights[text] / total_weight if text in data_weights else None,
                role=role,
                since_round=since,
                is_mostly_missing=is_expected and missed > member.merges and missed >= MIN_MERGES_FOR_WARNING,
                since_training_round=training_round(since) if training_round and since else None,
                is_weighted_by_data=is_weighted_by_data,
            )
        )
    if tally.merges:  # Until the first merge, nobody has missed anything.
        vacancies = max(0, initial_members - _count_training_sites(tally, name_by_owner))
        absent = _find_absent_invitees(tally, name_by_owner.values(), invitees)
        contributions += _list_absent_sites(absent, names, vacancies=vacancies, merges=tally.merges, is_paced=is_paced)
    return tuple(sorted(contributions, key=lambda each: (each.name.lower(), each.address)))


def _count_training_sites(tally: MergeTally, name_by_owner: Mapping[str, str]) -> int:
    """Count the sites that have ever been training members. A former member and its replacement count once."""
    present: Counter[str] = Counter()
    former: Counter[str] = Counter()
    for owner, member in tally.members.items():
        if member.is_observer and not member.weight:
            continue
        if member.has_left:
            former[name_by_owner[owner]] = 1
        else:
            present[name_by_owner[owner]] += 1
    return (present | former).total()


def _find_absent_invitees(tally: MergeTally, member_names: Iterable[str], invitees: Sequence[Invitee]) -> list[Invitee]:
    """Return one invitee for each site that has never enrolled.

    Invitees are the same site if they share an address, as a founder and its ticket do, or a name, as a device and its
    replacement do.
    """
    known_addresses = {bytes.fromhex(owner) for owner in tally.members}
    known_addresses |= {bytes.fromhex(key) for key, owner in tally.owners.items() if owner in tally.members}
    known_names = {*member_names, *(invitee.name for invitee in invitees if invitee.address in known_addresses)}
    absent = []
    # A site's first invitee represents it, so a ticket precedes a founder's bare address, and a valid ticket a revoked one.
    for invitee in sorted(invitees, key=lambda each: (not each.name, each.is_canceled)):
        has_known_name = bool(invitee.name) and invitee.name in known_names
        if not has_known_name and invitee.address not in known_addresses:
            absent.append(invitee)
        known_names.add(invitee.name)
        if invitee.address is not None:
            known_addresses.add(invitee.address)
    return absent


def _list_absent_sites(
    absent: Sequence[Invitee], names: Mapping[Address, str], *, vacancies: int, merges: int, is_paced: bool
) -> list[Contribution]:
    """Return a row for each absent invitee, and unnamed rows for the `vacancies` that they do not explain.

    `vacancies` is the number of initial members that the swarm has never had. Without any, an unused ticket is a spare
    one and causes no warning, and a canceled one is of no interest.
    """

    def build_row(name: str, address: str) -> Contribution:
        return Contribution(
            name=name,
            address=address,
            merges=0,
            possible_merges=merges,
            merge_share=0.0,
            data_share=None,
            role="absent",
            since_round=None,
            is_mostly_missing=vacancies > 0 and not is_paced,
        )

    rows = []
    for invitee in absent:
        if invitee.is_canceled and not vacancies:
            continue
        if invitee.address is None:
            rows.append(build_row(invitee.name, ""))
        else:
            address = f"0x{invitee.address.hex()}"
            rows.append(build_row(names.get(invitee.address) or invitee.name or address, address))
    unexplained = vacancies - len(rows)
    return rows + [build_row(f"unknown site {number}", "") for number in range(1, unexplained + 1)]


def _find_weight(member: MemberTally, notice: RoleNotice | None) -> int:
    """Return a member's largest weight on the chain, or its own statement if only limited updates are there."""
    return max(1, notice.weight) if notice is not None and member.weight == 1 else member.weight


def _count_data(tally: MergeTally, weights: Mapping[str, int], name_by_owner: Mapping[str, str]) -> dict[str, float]:
    """Return the amount of data by owner.

    A former member and its replacement have the same name and the same data. That counts once, and is divided between them
    by the lengths of their memberships, as their shares of the merges are.
    """
    sites: defaultdict[str, dict[str, MemberTally]] = defaultdict(dict)
    for owner, member in tally.members.items():
        if member.weight and member.possible_merges:  # Otherwise, it has joined after the model.
            sites[name_by_owner[owner]][owner] = member
    amounts: dict[str, float] = {}
    for members in sites.values():
        former = [weights[owner] for owner, member in members.items() if member.has_left]
        present = sum(weights[owner] for owner, member in members.items() if not member.has_left)
        amount = max([present, *former])
        parts = {owner: weights[owner] for owner in members}
        if former:
            parts = {owner: weight * members[owner].possible_merges for owner, weight in parts.items()}
        amounts |= {owner: amount * part / sum(parts.values()) for owner, part in parts.items()}
    return amounts


def _find_role(member: MemberTally, notice: RoleNotice | None, model_round: int) -> tuple[TrainingRole, int | None]:
    if member.is_observer:
        return "observes", None
    is_recent = notice is not None and member.last_merged_round <= notice.until  # It is repeated in each round.
    if notice is not None and is_recent and notice.role != "trains" and notice.since <= model_round:
        return notice.role, notice.since
    # Without a notice, as from a minimal client, an uncompressed update shows that it is just the previous model.
    unchanged = member.unchanged_merges
    if unchanged and member.last_merged_weight == 1 < member.weight:
        return "finished", member.unchanged_since
    if unchanged == member.merges >= MIN_MERGES_FOR_WARNING:
        return "unchanged", member.unchanged_since
    return "left" if member.has_left else "trains", None


def describe_shortfall(contribution: Contribution) -> str:
    """Return a warning if a member's data is unintentionally missing from the model, or else "".

    It has no share of the data, so that a published report can quote it.
    """
    name = contribution.name
    if contribution.is_mostly_missing and contribution.role == "absent":
        return (
            f"The swarm has trained with fewer members than planned, and {name} has never joined. The model may "
            "perform worse on its data."
        )
    if contribution.is_mostly_missing:
        return (
            f"{name} is mostly missing: only {contribution.merges} of {contribution.possible_merges} merges included "
            "it. The model may perform worse on its data."
        )
    if contribution.role == "limited" and contribution.merges >= MIN_MERGES_FOR_WARNING:
        return (
            f"Most updates of {name} were scaled down, because they were far larger than the other members'. The model "
            "has learned little from its data."
        )
    if contribution.role == "few_rows" and contribution.only_evaluates:
        return (
            f"{name} sits out, because an update from its few rows could reveal them. The model has none of its data."
        )
    if contribution.role == "unchanged":
        since = contribution.since_training_round or contribution.since_round
        return (
            f"The training at {name} has changed nothing since round {since}. The model may perform worse on its data."
        )
    return ""

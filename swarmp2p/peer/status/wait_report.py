"""A `Wait` in words, with members' names. The status, the log, `check` and the dashboard all print this report."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from swarmp2p.common.durations import format_duration
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.types import Address
from swarmp2p.core.wait_reasons import AwaitedMember, MemberState, Wait, WaitReason
from swarmp2p.peer.status.status_text import list_first_names

_PHRASES: Mapping[WaitReason, str] = {
    WaitReason.JOINING: "{count} of {promised} members to join",
    WaitReason.PROMISED_MEMBERS: "{names}",
    WaitReason.PAUSE: "the end of the pause between rounds",
    WaitReason.HANDOVER: "the founder to hand the training over to its next contract",
    WaitReason.MEMBER_UPGRADE: "{names} to upgrade swarmp2p",
    WaitReason.OWN_UPGRADE: "this member to upgrade swarmp2p to the release of {names}",
    WaitReason.MODEL: "this member's download of the latest model",
    WaitReason.WORK: "{names}",
    WaitReason.UPDATES: "{listed} of {count} members: {names}",
    WaitReason.TRAINERS: "{names}, because this member has finished training",
    WaitReason.MASKING_PARTNERS: "{names}, because secure aggregation needs every site",
    WaitReason.SUSPENSION: "{names}, suspended after a failed secure aggregation",
    WaitReason.TOO_FEW_UPDATES: "{count} more update{s}, because too few members are active",
    WaitReason.DEVICES: "light devices to upload",
    WaitReason.SCORES: "the validation scores of {names}",
    WaitReason.STOP_VOTE: "the vote to stop, because the training has ended",
    WaitReason.SIGNERS: "{count} more member{s} to come online and merge the round in place of {names}",
    WaitReason.MERGERS: "{count} more member{s} to merge, because these only train: {names}",
    WaitReason.DOWNLOADS: "the updates of {names}, which cannot be downloaded",
    WaitReason.MERGE: "the merge by {names}",
    WaitReason.TRANSACTION: "the blockchain to move the round on",
    WaitReason.FINAL_MODEL: "{names} to get the final model",
}
_PHRASES_WITHOUT_NAMES: Mapping[WaitReason, str] = {
    WaitReason.TRAINERS: "the members that are still training",
    WaitReason.SIGNERS: "{count} more member{s} to come online and merge the round",
    WaitReason.SCORES: "the validation scores of {count} more member{s}",
    WaitReason.MERGE: "the mergers to agree",
    WaitReason.FINAL_MODEL: "any member that still needs the final model",
}
_STATE_NOTES: Mapping[MemberState, str] = {
    MemberState.DOWNLOADING: "downloading",
    MemberState.VALIDATING: "validating",
    MemberState.TRAINING: "training",
    MemberState.READY: "has trained, but not submitted yet",
    MemberState.UNAVAILABLE: "has no new data, or cannot train",
    MemberState.OFFLINE: "not connected",
    MemberState.LEFT: "no longer a member",
}
_MISSING_MASKING_PARTNER_HINT = (
    "Start the missing ones, or add one. To go on without masks, the others must consent. "
    "See docs/guides/training/privacy.md."
)
_MISSING_FIT_SITE_HINT = (
    "Start the missing ones, because a table's fit cannot go on with other sites. If one has withdrawn, a project's "
    "founder starts the next fit with `swarmp2p open --again` and the remaining partners' names. In a consortium, "
    "propose a new study."
)
_FIRST_ROUND_REASONS = (WaitReason.JOINING, WaitReason.PROMISED_MEMBERS)
_ABSENT_STATES = (MemberState.UNAVAILABLE, MemberState.OFFLINE, MemberState.LEFT)
_WAITS_FOR_MASKED_UPDATES = (
    WaitReason.MASKING_PARTNERS,
    WaitReason.UPDATES,
    WaitReason.SIGNERS,
    WaitReason.TOO_FEW_UPDATES,
)
_PROBLEMS = (
    *_FIRST_ROUND_REASONS,
    WaitReason.MEMBER_UPGRADE,
    WaitReason.OWN_UPGRADE,
    WaitReason.SUSPENSION,
    WaitReason.TOO_FEW_UPDATES,
    WaitReason.SIGNERS,
    WaitReason.MERGERS,
    WaitReason.DOWNLOADS,
)
"""The reasons that do not occur while all members are healthy."""


@dataclass(frozen=True, slots=True)
class WaitReport:
    """The text of a wait, as it is stored under the key "wait" of the status file."""

    reason: str
    text: str
    """Whom or what the round waits for. It completes the sentence "The round is waiting for …"."""
    members: tuple[str, ...] = ()
    until: float | None = None
    """The Unix time of the wait's limit, if it has one."""
    hint: str = ""
    is_problem: bool = False
    """Whether a member is missing, as opposed to one that needs more time."""

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> "WaitReport":
        known = {name: fields[name] for name in cls.__dataclass_fields__ if name in fields}
        known["members"] = tuple(fields["members"])
        return cls(**known)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    def describe(self, round_: int, now: float) -> str:
        """Return a sentence without its full stop, which includes the limit.

        `round_` is `TrainingSummary.current_round`, and `now` is the Unix time.
        """
        limit = "" if self.until is None or self.until <= now else f", for up to {format_duration(self.until - now)}"
        if self.reason == WaitReason.MODEL.value:
            return "This member is downloading the latest model"
        if self.reason == WaitReason.MASKING_PARTNERS.value:
            return f"Training waits for {self.text}"
        if round_ == 1 and self.reason in (reason.value for reason in _FIRST_ROUND_REASONS):
            return f"The first round is waiting for {self.text}{limit}"
        return f"Round {round_} is waiting for {self.text}{limit}"


def report_wait(
    wait: Wait,
    view: View,
    config: Config,
    *,
    name_of: Callable[[Address], str],
    me: Address = b"",
    tickets: Sequence[str] = (),
    revoked: Sequence[str] = (),
    unix_offset: float = 0.0,
    is_table_fit: bool = False,
) -> WaitReport:
    """Put a wait into words.

    Args:
        wait: The result of `find_wait`.
        view: The contract's state.
        config: The swarm's configuration.
        name_of: Returns the display name of a node key or an owner.
        me: The node key of the member whose wait it is.
        tickets: The names on the tickets whose holders have not joined, as far as this site knows them.
        revoked: The names of the sites that the founder has revoked, and that have no successor in the swarm.
        unix_offset: The seconds to add to the wait's limit to get Unix time.
        is_table_fit: Whether the swarm fits the default model for tables, which keeps its sites and its masks.
    """

    def describe(member: AwaitedMember) -> str:
        notes = ["this member" if member.address == me else "", _STATE_NOTES.get(member.state, "")]
        return name_of(member.address) + (f" ({', '.join(filter(None, notes))})" if any(notes) else "")

    phrase = _PHRASES[wait.reason] if wait.members else _PHRASES_WITHOUT_NAMES.get(wait.reason, _PHRASES[wait.reason])
    text = phrase.format(
        names=list_first_names([*map(describe, wait.members)]),
        listed=len(wait.members),
        count=wait.count,
        s="" if wait.count == 1 else "s",
        promised=config.initial_members,
    )
    hint = _find_hint(wait, view, config, len(tickets))
    is_problem = wait.reason in _PROBLEMS
    if wait.reason is WaitReason.JOINING:
        absent = tickets or [name_of(founder) for founder in config.founders if view.owned_by(founder) is None]
        if absent:
            text += f" (not joined yet: {list_first_names(absent)})"
        elif len(revoked) >= wait.count and view.extend_at:
            text += f" (revoked: {list_first_names(revoked)})"
            is_problem = False
            # Only the founder knows whether there is another ticket.
            hint = hint and "Unless the founder has issued another ticket, the round starts after `collect_timeout`."
    if _lacks_members_for_masks(wait, view, config):
        advice = _MISSING_FIT_SITE_HINT if is_table_fit else _MISSING_MASKING_PARTNER_HINT
        hint = f"Secure aggregation needs the updates of {config.min_updates} members. {advice}"
    states = {member.state for member in wait.members}
    # A member without data is normal, unless the round cannot continue without it.
    is_blocked = MemberState.UNAVAILABLE in states and wait.until is None
    is_anyone_absent = is_blocked or MemberState.OFFLINE in states or MemberState.LEFT in states
    return WaitReport(
        reason=wait.reason.value,
        text=text,
        members=tuple(f"0x{member.address.hex()}" for member in wait.members),
        until=None if wait.until is None else round(wait.until + unix_offset),
        hint=hint,
        is_problem=is_problem or is_anyone_absent,
    )


def _lacks_members_for_masks(wait: Wait, view: View, config: Config) -> bool:
    """Return whether a masked round waits without a limit, because too few members are left to hide each other."""
    if not config.mask_group or wait.until is not None:
        return False
    absent = sum(member.state in _ABSENT_STATES for member in wait.members)
    return wait.reason in _WAITS_FOR_MASKED_UPDATES and view.wait_for.bit_count() - absent < config.min_updates


def _find_hint(wait: Wait, view: View, config: Config, tickets: int) -> str:
    if wait.reason is WaitReason.MEMBER_UPGRADE:
        return "Training continues as soon as each of them is upgraded or stopped."
    if wait.reason is WaitReason.OWN_UPGRADE:
        return "Upgrade swarmp2p, and restart this member with the same home directory."
    if wait.reason is WaitReason.MERGERS:
        return "Restart enough of them without `merge = false`."
    if wait.reason is WaitReason.TOO_FEW_UPDATES:
        if wait.until is not None and view.count >= config.min_updates:  # The round then continues with fewer.
            return ""
        return (
            "Start a member that is offline, give one new data, or add a member. To add one, the founder issues a "
            "ticket with ticket(NAME) or `swarmp2p fleet NAME`, or the members run `swarmp2p invite`."
        )
    if wait.reason not in _FIRST_ROUND_REASONS or wait.until is not None:
        return ""
    if tickets > wait.count > 0:  # There are more tickets than places, so no particular site is needed.
        return ""
    if config.min_updates >= config.initial_members and view.count:
        return f"Every merge needs {config.min_updates} members, so the round cannot start with fewer."
    if view.count < config.min_updates:  # Giving a member up would not help yet.
        return ""
    return (
        "To start without a member, the founder revokes its ticket with revoke(NAME) or `swarmp2p fleet --revoke NAME`, "
        "or the members run `swarmp2p vote expel ADDRESS`."
    )

"""The value that says why a peer waits. `core.decisions.waits` decides it, and every display prints it."""

from dataclasses import dataclass
from enum import Enum

from swarmp2p.core.types import Address


class WaitReason(Enum):
    """The cause of a wait. The values appear in the status file."""

    JOINING = "joining"
    """The first round lacks `Wait.count` of the promised members, who have not joined yet."""
    PROMISED_MEMBERS = "promised_members"
    """The first round lacks the updates of promised members that have joined, but are not at work."""
    HANDOVER = "handover"
    """The founder is handing the training over to another contract."""
    MEMBER_UPGRADE = "member_upgrade"
    """These members have a lower protocol number, and must upgrade swarmp2p."""
    OWN_UPGRADE = "own_upgrade"
    """These members have a higher protocol number, so this member must upgrade swarmp2p."""
    PAUSE = "pause"
    """The swarm has a pace, and the next round's training has not begun."""
    MODEL = "model"
    """This member downloads the latest model."""
    WORK = "work"
    """Members are still downloading, validating or training, in a swarm without a deadline."""
    UPDATES = "updates"
    """The round lacks the updates of some of the `Wait.count` members that it waits for."""
    TRAINERS = "trainers"
    """This member has finished training, and lets the members that still train submit first."""
    MASKING_PARTNERS = "masking_partners"
    """Secure aggregation cannot continue without these members."""
    SUSPENSION = "suspension"
    """The round needs members that are suspended after a failed secure aggregation."""
    TOO_FEW_UPDATES = "too_few_updates"
    """All awaited members have submitted, but the round needs `Wait.count` more updates."""
    DEVICES = "devices"
    """No gateway has enough new differences from its light devices. Only a running peer can tell."""
    SCORES = "scores"
    """This member's vote on the latest model depends on the scores of these members."""
    STOP_VOTE = "stop_vote"
    """All members have finished training, and are voting to stop."""
    SIGNERS = "signers"
    """A merge needs `Wait.count` more members than are online. The named ones have submitted, and have gone since."""
    MERGERS = "mergers"
    """A merge needs `Wait.count` more mergers, because the named members only train."""
    DOWNLOADS = "downloads"
    """The updates of these members cannot be downloaded at the moment."""
    MERGE = "merge"
    """These members have not signed the merged model yet."""
    TRANSACTION = "transaction"
    """The members have done their part, and the contract has yet to move on."""
    FINAL_MODEL = "final_model"
    """The swarm has stopped, and these members have not confirmed that they have its last model."""


class MemberState(Enum):
    """The state of an awaited member, as far as this peer knows it. The three phases of work are that member's own claim."""

    UNKNOWN = "unknown"
    DOWNLOADING = "downloading"
    VALIDATING = "validating"
    TRAINING = "training"
    READY = "ready"
    UNAVAILABLE = "unavailable"
    OFFLINE = "offline"
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class AwaitedMember:
    address: Address
    """The member's node key, or its owner if it is no longer in the contract's list."""
    state: MemberState = MemberState.UNKNOWN


@dataclass(frozen=True, slots=True)
class Wait:
    """A reason for waiting, with the awaited members and a limit."""

    reason: WaitReason
    members: tuple[AwaitedMember, ...] = ()
    until: float | None = None
    """The time on the peer's monotonic clock at which it stops waiting for them, or None if only they can end the wait."""
    count: int = 0
    """A number of members or updates, for the reasons that mention it."""

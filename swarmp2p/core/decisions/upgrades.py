"""The pause while members have different protocol numbers (docs/reference/protocol/network.md).

A peer starts no round while a member with another number is connected. It keeps its connections, its chain and its model,
and finishes a round that it has already joined, so nobody is suspended and no merge is lost.

A number is only a claim. Up to `f` members can therefore pause the others for a day, and only once. For example, one
forgotten device in a fleet of ten sees nine members with another number, and waits until it is upgraded. The nine see one,
and continue after a day.
"""

from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.presence import has_left
from swarmp2p.core.types import Phase
from swarmp2p.core.version import PROTOCOL
from swarmp2p.core.wait_reasons import AwaitedMember, Wait, WaitReason

UPGRADE_WAIT_LIMIT = 86_400.0
"""Seconds for which a peer waits for a member with another number, if the swarm can do without that member."""


def wait_for_upgrade(view: View, store: LocalState, config: Config, now: float) -> Wait | None:
    """Return the wait for one side to upgrade, or None if this peer takes part in the current round."""
    if not store.other_protocols or not _is_before_round(view, store):
        return None
    members = [member for member in view.members if not has_left(store, member, now)]
    others = [member for member in members if member.address in store.other_protocols]
    trainers_left = sum(not member.is_observer and member.address not in store.other_protocols for member in members)
    until = None
    if len(others) <= config.f and trainers_left >= config.min_updates:
        others = [member for member in others if now < _end_of_wait(store, member)]
        until = max((_end_of_wait(store, member) for member in others), default=None)
    if not others:
        return None
    newer = [member for member in others if store.other_protocols[member.address] > PROTOCOL]
    reason = WaitReason.OWN_UPGRADE if newer else WaitReason.MEMBER_UPGRADE
    return Wait(reason, tuple(AwaitedMember(member.address) for member in newer or others), until)


def _end_of_wait(store: LocalState, member: Member) -> float:
    return store.other_protocol_since[member.address] + UPGRADE_WAIT_LIMIT


def _is_before_round(view: View, store: LocalState) -> bool:
    """Return whether the round is still open, and nobody counts on this member's update yet."""
    me = view.member(store.me)
    if me is None or view.phase is not Phase.COLLECTING or view.closed:
        return False
    is_being_sent = store.submission is not None and store.submission.hold is None
    is_counted_on = view.submitted and store.ready_rounds.get(store.me) == view.round
    return not (view.submitted >> me.index & 1 or is_being_sent or is_counted_on)

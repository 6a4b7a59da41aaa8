"""Who is online, and who has left for good. Every rule of a round asks this module.

A member is in one of three states. It is *online* while this peer can reach it, and for a short time afterward, because a
dropped connection is usually redialed at once. It is *offline* after that time. In the first moments after either of the
two has started, it is *unseen*: too new to be given up, but not known to be running.
"""

from collections.abc import Set

from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.types import Address, Bitmap, bitmap_of

OFFLINE_AFTER = 2.0
"""Seconds without a connection after which a member counts as offline."""


def record_presence(view: View, store: LocalState, reachable: Set[Address], now: float, patience: float) -> None:
    """Update the members' states, given those that this peer can reach at the moment.

    `patience` is `OFFLINE_AFTER`, lengthened for distant members and busy machines.
    """
    others = {member.address for member in view.members} - {store.me}
    missing = others - reachable
    store.missing_since = {address: store.missing_since.get(address, now) for address in missing}
    store.seen = (store.seen | reachable) & others
    record_offline_members(
        store, {address for address, since in store.missing_since.items() if now >= since + patience}
    )
    store.unseen = frozenset(missing - store.seen - store.offline)


def record_offline_members(store: LocalState, offline: Set[Address]) -> None:
    """Store the offline members. A lost member's notice is void, but a later one shows that it is alive."""
    for address in offline - store.offline:
        store.wait.notices.pop(address, None)
    store.offline = frozenset(offline)


def is_online(store: LocalState, member: Member) -> bool:
    return member.address not in store.offline and member.address not in store.unseen


def offline_members(view: View, store: LocalState) -> Bitmap:
    return bitmap_of(member.index for member in view.members if member.address in store.offline)


def has_left(store: LocalState, member: Member, now: float) -> bool:
    """Return whether a member has left, was expelled, has expired, or was revoked by the founder.

    The members refuse a revoked key at once, although the contract lists it until they have voted to expel it.
    """
    is_revoked = member.address in store.revoked or member.owner in store.revoked
    return is_revoked or not member.is_authorized(now + store.unix_offset)


def online_signers(view: View, store: LocalState, now: float) -> Bitmap:
    """Return the online members whose signatures the contract accepts on a merge, which may include this one."""
    return bitmap_of(
        member.index
        for member in view.members
        if is_online(store, member) and not member.is_observer and not has_left(store, member, now)
    )

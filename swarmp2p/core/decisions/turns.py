"""The order in which members send a transaction that any of them may send."""

from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import PeerSettings, large_swarm_extra_peer_delay_factor
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.model_slices import shuffle_members
from swarmp2p.core.presence import offline_members
from swarmp2p.core.swarm_size import is_large
from swarmp2p.core.types import Bitmap, Keccak, bitmap_of

_MAX_FINALIZATION_STAGGER_FACTOR = 16


def skipped_members(view: View, store: LocalState) -> Bitmap:
    """Return the members whose turns this peer does not wait for.

    In a large swarm, or if half of the members seem offline, the cause is more often overload or this peer's own link.
    Duplicated work would make either worse.
    """
    offline = offline_members(view, store)
    are_most_online = 2 * offline.bit_count() < len(view.members)
    return offline if are_most_online and not is_large(view) else 0


def turn_of(me: Member, order: tuple[int, ...], skipped: Bitmap) -> int:
    """Return the number of members whose turn comes before this one's."""
    ahead = order[: order.index(me.index)] if me.index in order else order
    return (bitmap_of(ahead) & ~skipped).bit_count()


def finalization_delay(position: int, view: View, settings: PeerSettings) -> float:
    """Return the seconds for which the member at `position` in the worker order lets earlier members finalize a round.

    A large swarm's finalization is expensive, and every further attempt delays it. Its members therefore wait longer
    before the number of attempts doubles, which is at positions 1, 2, 4, 8 and so on.
    """
    factor = min(
        large_swarm_extra_peer_delay_factor(view.roster.bit_count() - 1) ** 2, _MAX_FINALIZATION_STAGGER_FACTOR
    )
    return (position + position.bit_length() * (factor - 1)) * settings.stagger


def transaction_stagger_delay(
    view: View, store: LocalState, settings: PeerSettings, me: Member, keccak: Keccak
) -> float:
    """Return how many seconds after a contract deadline this member sends a transaction that any member may send.

    The delays differ so that members take turns.
    """
    order = shuffle_members(view.roster or view.active, view.seed, keccak)
    return settings.slack + turn_of(me, order, skipped_members(view, store)) * settings.stagger

"""A member's part in the masked sum of the gains. `core.gain_sums` has the rules."""

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from swarmp2p.core.best_model import MaskedGain, ScoreComparison
from swarmp2p.core.chain_view import View
from swarmp2p.core.gain_sums import MODULUS, SUMMAND_SIZE, SummandHistory, min_summands, select_summands, to_summand
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.model_votes import is_vote_open, pending_voters, score_senders, usable_comparisons
from swarmp2p.core.peer_action_outcomes import record_masked_gain
from swarmp2p.core.types import Address, bitmap_of
from swarmp2p.ml.merge.secure_aggregation import derive_pairwise_mask_seed


class _Offer(NamedTuple):
    """The secrets behind the comparison that this member has disclosed."""

    gain: float
    key: X25519PrivateKey


class GainMasker:
    """The holder of this member's exact gain, which gives it out only under masks.

    Args:
        promised_sites: The number of sites in the terms. A sum never shrinks to two if they promise more.
        colluders: The tolerated number of dishonest members.
    """

    def __init__(self, promised_sites: int, colluders: int) -> None:
        self._promised_sites = promised_sites
        self._colluders = colluders
        self._history = SummandHistory()
        self._offer: _Offer | None = None
        self._heard: set[Address] = set()

    def offer(self, gain: float | None) -> bytes:
        """Keep the `gain` of a new comparison, and return its `mask_key`. With None, this member stays out of the sum."""
        self._offer = None if gain is None else _Offer(gain, X25519PrivateKey.generate())
        return b"" if self._offer is None else self._offer.key.public_key().public_bytes_raw()

    def contribute(self, view: View, store: LocalState) -> None:
        """Add the masked gain to this member's comparison in `store`, if a sum is needed and all its members are known.

        If the member must withhold its gain, it withdraws its key instead, so that nobody waits.
        """
        self._heard.update(store.comparisons)
        if self._offer is None or not is_vote_open(view, store) or self._is_comparison_missing(view, store):
            return
        known = _comparisons_of_active_senders(view, store)
        sites = sum(member.status.enrolled and not member.is_observer for member in view.members)
        members = select_summands(known, min_summands(max(sites, self._promised_sites), self._colluders))
        if store.me not in members:
            return
        offer = self._offer
        self._offer = None
        own = store.comparisons[store.me]
        masked = None
        if self._history.try_add(own, members):
            masked = _mask_gain(offer, view, store.me, {member: known[member] for member in sorted(members)})
        record_masked_gain(store, masked)

    def _is_comparison_missing(self, view: View, store: LocalState) -> bool:
        """Return whether a member may still join the sum. Only votes have a timeout, so a slow member still counts."""
        pending = pending_voters(view)
        expected = score_senders(view) - store.offline
        if not store.is_new_to_vote:
            expected &= self._heard
        arrived = {address for address, each in store.comparisons.items() if each.round >= view.head_round}
        return any(pending >> member.index & 1 and member.address in expected - arrived for member in view.members)


def _comparisons_of_active_senders(view: View, store: LocalState) -> dict[Address, ScoreComparison]:
    """Return the comparisons that can enter a sum. No round waits for an IDLE member, so only some would have its one."""
    active = {member.address for member in view.members if view.active >> member.index & 1}
    senders = score_senders(view) & active
    return {address: each for address, each in usable_comparisons(view, store).items() if address in senders}


def _mask_gain(
    offer: _Offer, view: View, me: Address, comparisons: Mapping[Address, ScoreComparison]
) -> MaskedGain | None:
    """Mask a gain for the sum of the `comparisons`, which are sorted by address. Return None if a key is invalid."""
    keys = {member: each.mask_key for member, each in comparisons.items()}
    value = to_summand(offer.gain, comparisons[me].weight)
    for other in keys.keys() - {me}:
        try:
            secret = offer.key.exchange(X25519PublicKey.from_public_bytes(keys[other]))
        except ValueError:
            return None
        seed = derive_pairwise_mask_seed([secret], view.salt, view.head_round, view.head, keys.items())
        mask = int.from_bytes(hashlib.shake_256(b"swarmp2p gain" + seed).digest(SUMMAND_SIZE), "big")
        value += mask if me < other else -mask
    return MaskedGain(bitmap_of(member.index for member in view.members if member.address in keys), value % MODULUS)

"""A peer's side of secure aggregation with pairwise masks (docs/reference/protocol.md, section 11).

The trained weights are held back as a draft until the masking group is known, so no one sees them unmasked.
"""

import os
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import trio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from swarmp2p.common.identity import public_keys_by_address
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import MaskDraft
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import PublishedModelUpdate, WeightsAwaitingMasking
from swarmp2p.core.mask_groups import (
    masking_group_public_keys,
    min_masking_group_size,
)
from swarmp2p.core.messages import Hint
from swarmp2p.core.types import Address, Digest
from swarmp2p.ml.disclosure.exposure import ROLL_TENSOR
from swarmp2p.ml.merge.chunk_layout import MemoryMappedModelFile
from swarmp2p.ml.merge.masked_grid import MIN_EXPONENT
from swarmp2p.ml.merge.secure_aggregation import Declaration, MaskedCodec, PairwiseMask, derive_pairwise_mask_seed
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.peer.chain.chain_watcher import verified_member_owners
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.masking_partners import keep_masking_partners, read_masking_partners
from swarmp2p.peer.state.model_files import ScratchFiles

FALLBACK_X25519_SHARED_SECRET = bytes(32)
"""The substitute for the X25519 shared secret with an invalid public key. That key's owner corrupts the round."""


@dataclass(frozen=True, slots=True)
class _UpdateAwaitingMasking:
    """Trained weights that await masking for secure aggregation, and the key that will mask them. Their file has no
    name, so it disappears with the process.
    """

    draft: WeightsAwaitingMasking
    key: X25519PrivateKey
    weights: IO[bytes]


class SecureAggregationMasker:
    """The holder of this member's trained but still unmasked model update (the draft), which it masks exactly once for
    secure aggregation.

    `announce` notifies the other members that the masked update is available.
    """

    def __init__(self, context: Context, announce: Callable[[Hint], None]) -> None:
        self._ctx = context
        self._announce = announce
        self._held_draft: _UpdateAwaitingMasking | None = None
        self._public_keys: dict[Address, bytes] = {}

    async def hold_draft(self, weights: IO[bytes], update: PublishedModelUpdate) -> None:
        """Keep the unnamed file `weights` as the draft: the trained update that awaits masking for secure aggregation.
        The caller still closes its own handle.
        """
        ctx = self._ctx
        partners = read_masking_partners(ctx.site.home.path, ctx.manifest.contract, ctx.site.roster.current)
        peer_action_outcomes.record_masking_partners(ctx.store, partners)
        schema = await ctx.models.weights_schema()

        def declare() -> tuple[Declaration, X25519PrivateKey]:
            head = memory_map_model_file(ctx.content.path(update.base))
            declaration = self._codec().declare(update.weight, MemoryMappedModelFile(schema, weights), head)
            return declaration, draw_declaring_key(declaration)

        declaration, key = await ctx.run_in_thread(declare)
        await trio.lowlevel.checkpoint()  # A peer that is closing would not discard a new draft.
        file = os.fdopen(os.dup(weights.fileno()), "rb")
        exclude_descriptor_from_forks(file.fileno())
        public_key = key.public_key().public_bytes_raw()
        draft = WeightsAwaitingMasking(update.base, public_key, declaration.weight, update.trained)
        self.discard_draft()
        self._held_draft = _UpdateAwaitingMasking(draft, key, file)
        self._ctx.record_outcome(peer_action_outcomes.record_unmasked_trained_weights, self._ctx.store, draft)

    def _codec(self) -> MaskedCodec:
        codec = self._ctx.rule.wire
        assert isinstance(codec, MaskedCodec)
        return codec

    def discard_draft(self) -> None:
        """Discard the trained update that awaits masking for secure aggregation (the draft), if there is one."""
        held, self._held_draft = self._held_draft, None
        self._ctx.record_outcome(peer_action_outcomes.record_unmasked_trained_weights, self._ctx.store, None)
        if held is not None:
            held.weights.close()

    async def mask(self, action: MaskDraft) -> None:
        """Add secure aggregation masks to the trained weights (the draft) once the round's participants are fixed, and
        store the result as this member's update.

        The masks are shared with the other members of this member's group. Once masking starts, the draft is used up
        even if it fails, because two differently masked copies could reveal the weights.
        """
        ctx, held, salt, head = self._ctx, self._held_draft, self._ctx.view.salt, self._ctx.view.head
        roster = masking_group_public_keys(ctx.view, ctx.config, ctx.store.me)
        public_keys = await self._get_public_keys(roster)
        owners = await verified_member_owners(ctx, roster)
        require_enough_owners_in_masking_group(roster, {ctx.store.me: ctx.store.me, **owners}, ctx.config)
        if ctx.config.mask_group == 1 and ROLL_TENSOR in (await ctx.models.weights_schema()).by_name():
            await trio.to_thread.run_sync(
                keep_masking_partners,
                ctx.site.home.path,
                ctx.manifest.contract,
                ctx.site.roster.current,
                {owners[address] for address in roster.keys() & owners.keys() - {ctx.store.me}},
            )
        if held is None or held is not self._held_draft or ctx.view.round != action.round:
            return
        if roster != masking_group_public_keys(ctx.view, ctx.config, ctx.store.me):
            return  # The step's hook must see the group with which the update is masked.
        codec = self._codec()
        declarations = read_declarations(ctx.view, roster)
        own = require_own_declaration(ctx.view, ctx.store.me, declarations, held.draft)
        group = [*declarations.values()]
        weight = codec.weigh(own, group)
        ctx.report_step("mask", action.round)
        self._held_draft = None  # Give up the draft before the first byte is written.

        def write_update(path: Path) -> PublishedModelUpdate:
            masks = [
                self._pair_mask(held, partner, roster, public_keys, codec.bind(group), (salt, action.round, head))
                for partner in roster
                if partner != me
            ]
            trained = MemoryMappedModelFile(schema, held.weights)
            codec.write(trained, memory_map_model_file(ctx.content.path(head)), path, own, group, masks)
            stored = ctx.content.put_unflushed(path)
            update = PublishedModelUpdate(head, stored.digest, weight, held.draft.trained, action.round)
            ctx.site.home.journal.set_update(update)  # This lets the update be submitted and served after a restart.
            return update

        me = ctx.store.me
        schema = await ctx.models.weights_schema()
        try:
            with ScratchFiles(ctx.content.scratch) as scratch:
                async with ctx.files.own_update_lock:
                    update = await trio.to_thread.run_sync(write_update, scratch.new_path())
                    ctx.record_outcome(peer_action_outcomes.record_update_published, ctx.store, update)
        except BaseException:
            ctx.record_outcome(peer_action_outcomes.record_learner_weights_unusable, ctx.store)
            raise
        finally:
            held.weights.close()
            ctx.record_outcome(peer_action_outcomes.record_unmasked_trained_weights, ctx.store, None)
        self._announce(Hint(action.round, update.digest, ctx.content.leaf_list(update.digest) or b""))

    async def _get_public_keys(self, roster: Mapping[Address, Digest]) -> Mapping[Address, bytes]:
        """Return the public keys of the members of a secure aggregation group (`roster`), taken from their recorded
        addresses. Raise `SwarmError` if one is missing.
        """
        if not roster.keys() <= self._public_keys.keys():
            self._public_keys = public_keys_by_address(await self._ctx.contract.addresses())
        missing = [address for address in roster if address not in self._public_keys]
        if missing:
            raise SwarmError(
                f"Cannot get the public key of member 0x{missing[0].hex()} for secure aggregation: the key is "
                f"derived from the member's network address, which is missing from the swarm contract."
            )
        return self._public_keys

    def _pair_mask(
        self,
        held: _UpdateAwaitingMasking,
        other: Address,
        roster: Mapping[Address, Digest],
        public_keys: Mapping[Address, bytes],
        bound: bytes,
        round_identity: tuple[Digest, int, Digest],
    ) -> PairwiseMask:
        try:
            ephemeral_secret = held.key.exchange(X25519PublicKey.from_public_bytes(roster[other]))
        except ValueError:
            ephemeral_secret = FALLBACK_X25519_SHARED_SECRET
        secrets = self._ctx.site.key.exchange(public_keys[other]), ephemeral_secret, bound
        return PairwiseMask(
            derive_pairwise_mask_seed(secrets, *round_identity, roster.items()), self._ctx.store.me < other
        )


def draw_declaring_key(declaration: Declaration) -> X25519PrivateKey:
    """Draw keys until nine bits of a public key state `declaration`, which takes 512 draws on average.

    The contract stores that key, and the masks depend on it, so the declaration needs no message of its own.
    """
    while True:
        key = X25519PrivateKey.generate()
        stated = read_declaration(declaration.weight, key.public_key().public_bytes_raw())
        if declaration.exponent is None or stated == declaration:
            return key


def read_declaration(weight: int, public_key: bytes) -> Declaration:
    return Declaration(weight, public_key[0] + MIN_EXPONENT, needs_fractions=bool(public_key[1] & 1))


def read_declarations(view: View, roster: Mapping[Address, Digest]) -> dict[Address, Declaration]:
    """Return what the members of a secure aggregation group (`roster`) have joined the round with, in its order."""
    weights = {member.address: member.weight for member in view.members}
    return {address: read_declaration(weights[address], key) for address, key in roster.items()}


def require_own_declaration(
    view: View, me: Address, declarations: Mapping[Address, Declaration], draft: WeightsAwaitingMasking
) -> Declaration:
    """Return this member's declaration, or raise `SwarmError` if the chain shows another weight than it has sent.

    A blockchain node that could choose the weights could make the sum equal to one member's update.
    """
    member = view.member(me)
    own = declarations[me]
    if member is None or own.weight != min(draft.weight, member.max_weight):
        raise SwarmError(
            f"Refusing to take part in this round's secure aggregation, because the blockchain shows the weight "
            f"{own.weight} for this member, which has joined with {draft.weight}.",
            "If this happens again, run `swarmp2p audit` with an independent blockchain node.",
        )
    return own


def require_enough_owners_in_masking_group(
    roster: Mapping[Address, Digest], owner_by_account: Mapping[Address, Hashable], config: Config
) -> None:
    """Raise `SwarmError` unless the members of a secure aggregation group (`roster`) belong to enough distinct owner
    accounts with verified invitations.

    Otherwise, a chain node that invents members could defeat the masking, and so could one owner with many keys.
    """
    if len({owner_by_account[account] for account in roster if account in owner_by_account}) < min_masking_group_size(
        config
    ):
        raise SwarmError(
            "Refusing to take part in secure aggregation, because too few participants have a verified "
            "invitation to the swarm.",
            "The blockchain node may be reporting fake members in order to unmask this member's update. To "
            "check, run `swarmp2p audit` with an independent blockchain node.",
        )

"""A merging member's check for oversized updates among those that it has merged. It only warns.

The senders check their own updates, but they may run an earlier release, and nobody may read their logs.
"""

import logging
from collections.abc import Sequence
from functools import partial

from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.chunk_layout import ChunkedTensorReader, TensorElementRange, split_chunk_into_dtype_runs
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.mean_rules import NormClipping
from swarmp2p.ml.update_guard import find_oversized_updates
from swarmp2p.ml.update_size import TensorRole, UpdateNorms, measure_update
from swarmp2p.peer.context import Context

_log = logging.getLogger(__name__)

MAX_INSPECTED_CHUNKS = 2
"""The number of a slice's chunks that are compared, so that the cost does not grow with the model."""


def inspect_merged_updates(
    ctx: Context, current: RoundMergeState, members: Sequence[Member], schema: ModelFileSchema, chunks: Sequence[int]
) -> None:
    """Record which of the other `members` have sent an oversized update. This call blocks.

    Args:
        ctx: The peer's shared state.
        current: The round.
        members: The members whose updates were merged.
        schema: The schema of the swarm's models.
        chunks: The indices of the model's chunks that this peer has merged.
    """
    if ctx.rule.wire.masked or ctx.site.learner.capabilities.shares_statistics:
        return
    if isinstance(ctx.rule, NormClipping):  # No update can ruin the model.
        return
    inspected = chunks[:: -(-len(chunks) // MAX_INSPECTED_CHUNKS)]
    parts = [part for chunk in inspected for run in split_chunk_into_dtype_runs(schema, chunk) for part in run.parts]
    weights_schema, update_schema = ctx.rule.weights_schema(schema), ctx.rule.update_schema(schema)
    head = ChunkedTensorReader(schema, partial(ctx.content.serve_chunk, current.head), MAX_INSPECTED_CHUNKS)

    def measure(member: Member) -> dict[TensorRole, UpdateNorms]:
        update = ChunkedTensorReader(update_schema, partial(ctx.content.serve_chunk, member.digest), ctx.rule.wire.keep)

        def decode(part: TensorElementRange) -> TensorElementArray:
            return ctx.rule.wire.read(update, [part], head)

        return measure_update(weights_schema, parts, decode, lambda part: head.read([part]))

    try:
        norms = [measure(member) for member in members]
    except (SwarmError, OSError) as error:  # The merge itself may not have needed the head.
        _log.debug("Cannot compare the sizes of the updates in round %d: %s", current.round, error)
        return
    for position, oversized in find_oversized_updates(norms, [member.weight for member in members]).items():
        if (address := members[position].address) != ctx.store.me:
            ctx.oversized_updates.record(current.round, ctx.name_of(address), oversized)

"""The checkpoints that spare a starting peer from reading the swarm's whole history (see `control.chain.log_scan`)."""

import logging

from swarmp2p.control.audit.record_file import MALFORMED_DATA_ERRORS
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.log_queries import ENROLLMENT_LOGS
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.context import Context

CHECKPOINT_INTERVAL_ROUNDS, CHECKPOINT_INTERVAL_BLOCKS = 50, 10_000
"""The rounds or else blocks after which the checkpoints advance, and thus the most history that a start reads."""

_log = logging.getLogger(__name__)


async def keep_scan_checkpoints_recent(ctx: Context) -> None:
    """Advance the checkpoints as the chain grows, until cancelled. A peer may be killed, so closing is too late."""
    contract, transaction = ctx.contract, ctx.manifest.transaction
    if not isinstance(contract, SwarmContract) or contract.scanner.folder is None:
        return
    scanned = ctx.view
    while True:
        due_round = scanned.round + CHECKPOINT_INTERVAL_ROUNDS
        due_block = scanned.block_number + CHECKPOINT_INTERVAL_BLOCKS
        while ctx.view.round < due_round and ctx.view.block_number < due_block:
            await ctx.wait_for_new_view()
        scanned = ctx.view
        try:
            await contract.scanner.summarize(ENROLLMENT_LOGS, transaction)
            if ctx.site.learner.capabilities.belongs_to is not None:
                await contract.count_updates(ctx.store.me, transaction, masked=ctx.config.mask_group != 0)
        except (SwarmError, *MALFORMED_DATA_ERRORS) as error:
            _log.info("Could not advance the checkpoints of the swarm's history: %s", error)

"""Both ends of the forwarding of poorly connected members' updates through each slice's leader (`core.merge_plan`)."""

from collections.abc import Iterable

import trio

from swarmp2p.core.model_slices import contiguous_ranges
from swarmp2p.core.pacing import longest_wait_for_planned_transfers
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.exchange.forwarding import ArrivingFile, forwarded_file_id
from swarmp2p.dataplane.content.interface import Target
from swarmp2p.peer.context import Context


async def forward_updates(ctx: Context) -> None:
    """Serve the updates that the plan has forwarded while they arrive, until cancelled.

    Every member does so, whether or not it leads a slice, because the others' plans may differ from its own.
    """
    served: set[Digest] = set()
    while True:
        changed = ctx.next_change_event()
        wanted = _find_forwarded_updates(ctx)
        for digest in served - wanted:
            ctx.live.withdraw(forwarded_file_id(digest))
        for digest in wanted - served:
            file = ArrivingFile(ctx.content, ctx.fetcher.arrivals, digest, ctx.config.update_size)
            ctx.live.publish(forwarded_file_id(digest), file)
        served = wanted
        await changed.wait()


def _find_forwarded_updates(ctx: Context) -> set[Digest]:
    forwarded = 0 if ctx.is_mask_setup_round else ctx.plan.forwarded_members()
    return (
        {digest for member, digest in ctx.plan.known_updates() if forwarded >> member.index & 1} if forwarded else set()
    )


async def fetch_from_forwarder(
    ctx: Context, target: Target, chunks: Iterable[int], forwarder: Address, since: float
) -> None:
    """Fetch the chunks of an update that a forwarder provides. The caller gets the rest from the update's author.

    The time is limited, counted from `since` on the monotonic clock. A forwarder that trickles could otherwise use up
    the time for the download, and get an honest member's update reported as unavailable.
    """
    with trio.move_on_after(max(0.0, since + longest_wait_for_planned_transfers(ctx.config) - ctx.monotonic_time())):
        for first, end in contiguous_ranges(chunks):
            if not await ctx.fetcher.fetch_forwarded(target, first, end, forwarder, padded=ctx.rule.wire.padded):
                return

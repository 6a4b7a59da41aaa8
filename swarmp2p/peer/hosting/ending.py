"""How a founder ends the training in a contract that has not stopped, so that no merge follows the model that it takes.

A vote to stop would need most members online, and would end their programs. Instead, the founder's own chain refuses
further merges, and on any other chain, the members are paused.
"""

from functools import partial
from typing import TYPE_CHECKING

import trio

from swarmp2p import timeouts
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.types import Address, Phase
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.roster_exchange import CHECK_INTERVAL, RosterExchange

if TYPE_CHECKING:
    from swarmp2p.peer.connections.transfers import TlsConnectionManager

PAUSE_SECONDS = 600
"""The length of a pause. It ends by itself, in case the founder fails before it has a successor."""
PAUSE_DELIVERY_TIMEOUT = 10.0
"""Seconds for which the founder tries to tell all active members. They also pass the pause on to each other."""
LAST_MERGE_DELAY = 3.0
"""Seconds in which a merge that was sent before the pause reaches the chain."""


async def pause_training(ctx: Context, records: FounderRecords, exchange: RosterExchange) -> None:
    """Pause the members of the founder's swarm, and return once its latest model no longer changes."""
    pause = await trio.to_thread.run_sync(records.pause, ctx.manifest.contract, PAUSE_SECONDS)
    exchange.apply()
    view = ctx.view
    others = [each for each in view.members if view.active >> each.index & 1 and each.address != ctx.store.me]
    with trio.move_on_after(timeouts.adapt(PAUSE_DELIVERY_TIMEOUT)):
        # Nothing reaches a revoked member, which stays active until it is expelled.
        while not all(each.owner in ctx.site.revoked or exchange.has_informed(each.address, pause) for each in others):
            await trio.sleep(CHECK_INTERVAL)
    if (await ctx.contract.state()).phase is Phase.MERGING:
        await trio.sleep(timeouts.adapt(LAST_MERGE_DELAY))


def refuse_merges_in_left_contracts(
    tls: "TlsConnectionManager | None", roster: Roster, current: Address, *, leaves: bool
) -> None:
    """Keep the members that have yet to follow to the swarm `current` from merging on the founder's own chain.

    With `leaves`, the founder is about to leave that swarm too.
    """
    sources = {origin.source for origin in roster.origins.values()}
    left = {contract for contract in sources if current in roster.successors(contract)}
    if leaves:
        left.add(current)
    if left and tls is not None and tls.relay.rpc_proxy is not None:
        tls.relay.rpc_proxy.is_ended = partial(is_merge_in, left)


def is_merge_in(contracts: set[Address], transaction: str) -> bool:
    """Return whether a signed transaction, in hexadecimal, finalizes a round of one of the `contracts`."""
    text = transaction.lower()
    if not any(contract.hex() in text for contract in contracts):
        return False
    return load_compiled_contract().functions["finalize"].selector.hex() in text

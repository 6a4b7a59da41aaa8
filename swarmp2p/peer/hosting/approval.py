"""A site's own approval of a swarm's terms, which no order and no vote of the others extends."""

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import trio

from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.core.types import Address
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE, NodeSettings
from swarmp2p.peer.hosting.orders import find_order_to_continue

_log = logging.getLogger(__name__)

Approve = Callable[[Terms], bool]


async def is_approved(approve: Approve, terms: Terms) -> bool:
    """Call the site's function in a worker thread. An answer such as "no" is truthy, so only True counts."""
    answer: object = await trio.to_thread.run_sync(approve, terms, abandon_on_cancel=True)
    return isinstance(answer, bool | np.bool_) and bool(answer)


def record_approval(home: Path, contract: Address, rounds: int) -> None:
    """Store the number of rounds that the site has approved for a swarm."""
    own = {contract.hex(): rounds}
    update_command_state(
        home / DEVICE_STATE_FILE, lambda state: state | {"approved_rounds": state.get("approved_rounds", {}) | own}
    )


def read_approved_rounds(home: Path, manifest: Manifest, approve: Approve | None) -> int | None:
    """Return the number of rounds that the site has approved, or None if it leaves that to the founder."""
    stored = read_saved_command_state(home / DEVICE_STATE_FILE).get("approved_rounds", {})
    rounds: int | None = stored.get(manifest.contract.hex(), None if approve is None else manifest.max_rounds)
    return rounds


async def review_further_rounds(ctx: Context, approve: Approve | None) -> None:
    """Ask `approve` once about each higher limit on the rounds that is ordered or in force, until cancelled."""
    reviewed = 0
    while True:
        changed = ctx.next_change_event()
        order = find_order_to_continue(ctx)
        rounds = max(ctx.view.max_rounds, 0 if order is None else order.arg)
        if rounds != reviewed and not ctx.experiment.approves_rounds(rounds):
            reviewed = rounds
            terms = _describe_terms(ctx, rounds)
            if approve is not None and await is_approved(approve, terms):
                await trio.to_thread.run_sync(record_approval, ctx.site.home.path, ctx.manifest.contract, rounds)
                ctx.experiment.approved_rounds = rounds
            else:
                ctx.experiment.refused_rounds = rounds
                _log.warning("%s", ctx.experiment.describe_approval_limit())
            ctx.notify_change()
        await changed.wait()


def _describe_terms(ctx: Context, rounds: int) -> Terms:
    me = ctx.view.member(ctx.store.me)
    admission = ctx.site.roster.current.admissions.get(ctx.store.me)
    validators = NodeSettings.load(ctx.site.home.path).genesis
    return Terms(
        manifest=replace(ctx.manifest, max_rounds=ctx.experiment.total_merges(rounds)),
        name=f"0x{ctx.store.me.hex()}" if admission is None else admission.name,
        days=0 if me is None else max(0, round((me.expires - ctx.clock()) / SECONDS_PER_DAY)),
        max_weight=0 if me is None else me.max_weight,
        seat=bool(validators) and ctx.store.me in ctx.site.roster.current.seated,
        validators=validators,
    )

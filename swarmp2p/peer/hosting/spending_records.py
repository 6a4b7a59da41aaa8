"""The founder's entries in the roster about private training, which `peer.training.earlier_spending` holds members to.

A key gets one with its first update in a swarm, and one with its total once the founder runs another swarm.
"""

import logging

import trio

from swarmp2p.control.audit.record_tally import RecordTally
from swarmp2p.control.terms.roster_facts import PrivateUpdates
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.experiments import other_experiments
from swarmp2p.peer.hosting.member_notices import MemberNotices, has_budget
from swarmp2p.peer.training.earlier_spending import require_earlier_spending_recorded

_log = logging.getLogger(__name__)


async def keep_spending_recorded(
    ctx: Context, notices: MemberNotices, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run until cancelled. Raise `ConfigError` at the start if the founder's own ledgers are incomplete."""
    await _sign(ctx, await trio.to_thread.run_sync(_count_in_other_experiments, ctx))
    await trio.to_thread.run_sync(
        require_earlier_spending_recorded,
        ctx.site.learner.capabilities,
        ctx.manifest,
        ctx.site.roster.current,
        ctx.store.me,
    )
    task_status.started()
    while True:
        changed = ctx.next_change_event()
        keys = {member.address for member in ctx.view.members if member.last_round}
        if ctx.manifest.epsilon is None:
            keys &= notices.with_budget | ({ctx.store.me} if has_budget(ctx) else set())
        await _sign(ctx, [PrivateUpdates(ctx.manifest.contract, key, 1) for key in keys])
        await changed.wait()


def _count_in_other_experiments(ctx: Context) -> list[PrivateUpdates]:
    """Count the merged updates in the local records, because the experiments' chains may be gone."""
    facts = []
    for manifest in other_experiments(ctx.site.home.path):
        known = {key for contract, key in ctx.site.roster.current.private_updates if contract == manifest.contract}
        if known or manifest.epsilon is not None:
            for member in RecordTally(ctx.site.home.path, manifest).read_stored().members.values():
                key = bytes.fromhex(member.key)
                if key in known or manifest.epsilon is not None:
                    facts.append(PrivateUpdates(manifest.contract, key, member.merges))
    return facts


async def _sign(ctx: Context, facts: list[PrivateUpdates]) -> None:
    known = ctx.site.roster.current.private_updates
    if new := [fact for fact in facts if fact.count > known.get((fact.contract, fact.key), 0)]:
        try:
            await trio.to_thread.run_sync(ctx.site.roster.sign, new, ctx.site.key)
        except (SwarmError, OSError) as error:  # The facts hold anyway, and `RosterExchange` stores them later.
            _log.info("Could not store the swarm's roster: %s", error)

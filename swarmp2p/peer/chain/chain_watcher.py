"""The tasks that keep a peer in step with the chain.

They refresh the chain view, restrict the network to current members, publish changes of this peer's addresses, and
verify who invited each member.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.open_file_limit import raise_open_file_limit
from swarmp2p.common.retries import Backoff
from swarmp2p.control.audit.invitation_chain import find_signature_proven_member_accounts, require_all_members_invited
from swarmp2p.control.audit.record_file import MALFORMED_DATA_ERRORS
from swarmp2p.control.chain.accounts import build_not_a_member_error
from swarmp2p.control.chain.contract import SwarmContract, states_equal_ignoring_block
from swarmp2p.control.chain.enrollment import trim_multiaddrs_to_contract_limit
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.chain.log_queries import ENROLLMENT_LOGS
from swarmp2p.control.chain.outages import CHAIN_RETRY_DELAY, MAX_CHAIN_RETRY_DELAY
from swarmp2p.control.terms.roster import Standing
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.contract_events import Enrolled, KeyNamed, SwarmContractEvent
from swarmp2p.core.errors import ConfigError, NotAMember, SwarmError, WrongChain
from swarmp2p.core.peer_action_outcomes import record_model_loading_started
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.interface import Host
from swarmp2p.peer.context import Context
from swarmp2p.peer.state.jobs import Jobs

_log = logging.getLogger(__name__)

FOUNDER_RESTART_SECONDS = 60.0
"""Seconds for which the founder's own chain may be away without a warning, as it is in every restart and handover."""
CONTRACT_STATE_REFRESH_INTERVAL = 30.0
"""Seconds after which the contract's state is read again even if nothing appears to have changed."""
IDLE_STATE_REFRESH_INTERVAL = 900.0
"""The same while the peer is idle."""
OWN_MEMBERSHIP_MISSING_GRACE_PERIOD = 60.0
"""Seconds for which a chain view without this member is tolerated.

A reorg may have removed the block with its enrollment, and the transaction may reappear in another block.
"""
MEMBERSHIP_EXPIRY_MARGIN = 0.01
"""Extra seconds to wait past a membership's expiry time, so that it has certainly expired."""
MAX_MEMBERS_AT_DEFAULT_FD_LIMIT = 100
"""The number of members above which the default limit of about a thousand open files is too low.

Each member can take five files.
"""
MEMBER_MULTIADDR_REFRESH_INTERVAL = 10.0
"""Seconds between reads of the addresses in the contract while some members are not connected."""


def depends_on_founder(ctx: Context) -> bool:
    """Return whether this peer holds a ticket, and uses the chain that the founder's peer runs."""
    return ctx.hooks.require_own_history is not None


class ChainWatcher:
    """A background task that follows the chain and keeps the network's list of members up to date."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._missing_since = math.inf
        self._addresses_read_at: dict[Address, float] = {}
        self._addresses_read_in_block = -1
        self._moved: set[Address] = set()

    async def run(self) -> None:
        """Follow the chain until cancelled.

        Raises:
            NotAMember: If this member has left, was expelled, or has switched to another key.
        """
        jobs = Jobs()
        async with jobs.open() as nursery:
            nursery.start_soon(self._follow_members, jobs)
            await self._watch_chain()

    async def _watch_chain(self) -> None:
        """Apply each change of the contract's state, retrying while the chain is unreachable."""
        ctx = self._ctx
        backoff = Backoff(CHAIN_RETRY_DELAY, MAX_CHAIN_RETRY_DELAY)
        last_warning = ""
        quiet_until = 0.0
        while True:
            try:
                view = await self._next_view()
                if ctx.hooks.require_own_history and (ctx.chain.error or view.merged_rounds < ctx.view.merged_rounds):
                    await ctx.hooks.require_own_history()
                removal_error = (
                    await build_not_a_member_error(ctx.contract, ctx.store.me)
                    if await self._was_removed(view)
                    else None
                )
            except SwarmError as error:
                # This is not limited to timeouts. A lagging or faulty node may report, for example, that the contract
                # does not exist.
                if not ctx.chain.error:
                    last_warning = ""
                    patience = timeouts.adapt(FOUNDER_RESTART_SECONDS) if depends_on_founder(ctx) else 0
                    quiet_until = trio.current_time() + patience
                ctx.chain.error = str(error)
                if trio.current_time() < quiet_until:
                    _log.info("%s (retrying)", ctx.chain.error)
                elif ctx.chain.error != last_warning:
                    last_warning = ctx.chain.error
                    _log.warning("%s (retrying)", ctx.chain.error)
                ctx.activity.wake()
                ctx.emit("chain_unreachable", ctx.view.round, error=str(error))
                await trio.sleep(backoff.next_delay())
            else:
                ctx.chain.error = ""
                backoff.reset()
                if removal_error is not None:
                    raise removal_error
                if view != ctx.contract_view:
                    self.apply_view(view)

    async def _next_view(self) -> View:
        ctx = self._ctx
        if not (ctx.activity.is_idle and isinstance(ctx.contract, SwarmContract)):
            return await ctx.contract.wait_for_change(ctx.contract_view, CONTRACT_STATE_REFRESH_INTERVAL)
        refresh_at = trio.current_time() + IDLE_STATE_REFRESH_INTERVAL
        await ctx.contract.rpc.wait_while_idle(
            ctx.view.block_number, lambda: ctx.activity.is_idle and trio.current_time() < refresh_at
        )
        return await ctx.contract.state()

    async def _was_removed(self, view: View) -> bool:
        """Return whether this member has left the swarm, was expelled, or has replaced this peer's signing key with
        another.

        Its mere absence from the contract state `view` proves none of these, because a reorg may have removed its
        enrollment.
        """
        account = self._ctx.store.me
        me = view.member(account) or await self._ctx.contract.member(account)
        return me.term > 0 and (not me.status.enrolled or me.address != account)

    def apply_view(self, view: View) -> None:
        """Adopt a new snapshot of the swarm contract's state, update which members may connect, and emit an event if
        the training round has entered another phase.
        """
        ctx = self._ctx
        if view.member(ctx.store.me) is not None:
            self._missing_since = math.inf
        else:
            self._missing_since = min(self._missing_since, trio.current_time())
        if trio.current_time() >= self._missing_since + timeouts.scale_for_latency(OWN_MEMBERSHIP_MISSING_GRACE_PERIOD):
            raise NotAMember(
                f"0x{ctx.store.me.hex()} is no longer a member of this swarm.",
                "To rejoin, ask the swarm's members for a new invitation.",
            )
        before = ctx.contract_view
        if before.phase is Phase.STOPPED and view.phase is not Phase.STOPPED and ctx.site.roster.current.entries:
            record_model_loading_started(ctx.store)  # The final model was loaded without momentum, so load it again.
        ctx.set_view(view)
        if not states_equal_ignoring_block(view, before):
            ctx.activity.wake()
            for member in {*view.members} - {*before.members}:
                if ctx.tls is not None and (view.submitted | view.active & ~before.active) >> member.index & 1:
                    ctx.tls.dialer.record_present(member.address)
        if before.members != view.members:
            update_network_allowlist(ctx)
        if (before.round, before.phase) != (view.round, view.phase):
            data: dict[str, Any] = {"phase": view.phase.name.lower(), "head": ctx.cid(view.head)}
            if view.phase is Phase.MERGING:
                self._close_unneeded_connections()
                ctx.chain.leaders_by_round = dict(
                    [*ctx.chain.leaders_by_round.items(), (view.round, ctx.plan.leaders())][-2:]
                )
                data |= {"k": view.k, "leaders": [f"0x{a.hex()}" for a in ctx.chain.leaders_by_round[view.round]]}
            ctx.emit("phase", view.round, **data)

    def _close_unneeded_connections(self) -> None:
        """Close a sparse swarm's idle transfer connections that the sealed round will not use."""
        ctx = self._ctx
        if ctx.tls is None or not ctx.is_sparse_swarm:
            return
        if (hub := ctx.plan.other_hub()) is not None:
            ctx.tls.links.close_idle_except(hub)
        elif ctx.store.me not in ctx.plan.workers(ctx.view.roster):
            ctx.tls.links.close_idle(MAX_PEERS_FOR_FULL_MESH // 2)

    async def _follow_members(self, jobs: Jobs) -> None:
        """Dial new members, and disconnect those that expire. This uses the clock, because no block signals expiry."""
        ctx = self._ctx
        if ctx.tls is not None:
            ctx.tls.host.notices.on_changed.append(lambda member, _: self._moved.add(member))

        def list_expiries() -> dict[Address, int]:
            return {member.address: member.expires for member in ctx.view.members}

        while True:
            jobs.request(self._dial_members)
            expiries, now = list_expiries(), ctx.clock()
            next_expiry = min((expires for expires in expiries.values() if expires >= now), default=math.inf)
            interval = timeouts.scale_for_load(MEMBER_MULTIADDR_REFRESH_INTERVAL)
            with trio.move_on_after(min(interval, next_expiry - now + MEMBERSHIP_EXPIRY_MARGIN)):
                while expiries == list_expiries():
                    await ctx.wait_for_new_view()
            if ctx.clock() > next_expiry:
                update_network_allowlist(ctx)

    async def _dial_members(self) -> None:
        """Dial the members' addresses in the contract. Read each once, and again while it may be outdated."""
        ctx = self._ctx
        others = (member.address for member in ctx.view.members if member.address != ctx.store.me)
        read_at = self._addresses_read_at = {each: self._addresses_read_at.get(each, -math.inf) for each in others}
        missing = read_at.keys() - ctx.host.connected()
        outdated = {m for m in missing if ctx.tls is None or ctx.tls.host.neighborhood.wants(m) or m in self._moved}
        stale_at = trio.current_time() - timeouts.scale_for_load(MEMBER_MULTIADDR_REFRESH_INTERVAL) / 2
        due = [m for m, at in read_at.items() if at == -math.inf or (m in outdated and at <= stale_at)]
        block = ctx.view.block_number
        if not (missing and due) or (ctx.activity.is_idle and block == self._addresses_read_in_block):
            return
        try:
            for multiaddrs in (await read_multiaddrs(ctx.contract, due)).values():
                dial_registered_multiaddrs(ctx, multiaddrs)
        except SwarmError as error:
            _log.info("Could not read the members' network addresses from the swarm contract: %s", error)
        else:
            read_at |= dict.fromkeys(due, trio.current_time())
            self._addresses_read_in_block = block
            self._moved.difference_update(due)


async def read_multiaddrs(contract: Control, members: Sequence[Address]) -> Mapping[Address, Sequence[str]]:
    """Read the multiaddrs of `members`. A custom control layer returns those of all members."""
    return await (contract.addresses_of(members) if isinstance(contract, SwarmContract) else contract.addresses())


def update_network_allowlist(context: Context) -> None:
    """Allow network connections only with those in the latest known contract state whom the roster counts as members."""
    now, roster = context.clock(), context.site.roster.current
    members = frozenset(
        m.address for m in context.view.members if roster.standing(m.address, m, now) is Standing.MEMBER
    )
    if context.hooks.departing_validators is not None:
        context.chain.unserved = context.hooks.departing_validators(context.view, members) - members
    if len(members) > MAX_MEMBERS_AT_DEFAULT_FD_LIMIT:
        raise_open_file_limit()
    context.host.set_members(members | context.chain.unserved)
    if context.tls is not None:
        context.tls.set_members(members, context.chain.unserved)
        order = sorted(context.view.members, key=lambda m: (m.owner not in context.config.founders, m.index))
        context.tls.host.set_order([m.address for m in order if m.address in members and context.is_sparse_swarm])


def dial_registered_multiaddrs(context: Context, multiaddrs: Iterable[str]) -> None:
    """Dial the network addresses that a member has recorded in the swarm contract. An invalid address is skipped, and
    harms only that member.
    """
    # The first address is the most likely to work, and the host tries the most recently added one first.
    for multiaddr in reversed([*multiaddrs]):
        try:
            context.host.know([multiaddr])
        except ConfigError as error:
            _log.info("Skipped an invalid member address in the swarm contract: %s", error)


OWN_MULTIADDR_CHECK_INTERVAL = 300.0
"""Seconds between checks of this peer's addresses. One that is gone by the next check is not worth a transaction."""


async def publish_own_multiaddr_changes(
    contract: Control, host: Host, members: Callable[[], Iterable[Address]]
) -> None:
    """Record this host's changed addresses in the contract whenever a member is not connected, until cancelled.

    The connected members do not need the record, because this host has dialed them itself.
    """
    before = trim_multiaddrs_to_contract_limit(host.multiaddrs())
    recorded = None
    while True:
        await trio.sleep(OWN_MULTIADDR_CHECK_INTERVAL)
        addresses = trim_multiaddrs_to_contract_limit(host.multiaddrs())
        missing = {*members()} - {contract.account} - host.connected()
        if missing and addresses == before != recorded:
            try:
                if (await read_multiaddrs(contract, [contract.account])).get(contract.account) not in (
                    None,
                    tuple(addresses),
                ):
                    await contract.set_addresses(addresses)
                    _log.info(
                        "Published this peer's new network addresses in the swarm contract: %s", " ".join(addresses)
                    )
                    recorded = None
                else:
                    recorded = addresses
            except SwarmError as error:
                _log.info("Could not publish this peer's new network addresses in the swarm contract: %s", error)
        before = addresses


INVITATION_CHECK_INTERVAL = 30.0
"""Seconds between reads of the enrollment history, which takes requests for every enrollment."""


async def _read_enrollments(ctx: Context, members: Collection[Address]) -> Sequence[SwarmContractEvent]:
    """Read the enrollments, from the contract's deployment if those in the checkpoint do not account for `members`.

    A node that was faulty for a while must not leave a wrong checkpoint behind forever.
    """
    contract: Any = ctx.contract
    if isinstance(contract, SwarmContract) and contract.scanner.has_checkpoint(ENROLLMENT_LOGS):
        with suppress(WrongChain):
            records = await contract.enrolments(ctx.manifest.transaction)
            require_all_members_invited(records, ctx.config, ctx.domain)
            enrolled = {record.address for record in records if isinstance(record, Enrolled)}
            if {*members} <= enrolled | {record.key for record in records if isinstance(record, KeyNamed)}:
                return records
        contract.scanner.forget(ENROLLMENT_LOGS)
    return tuple(await contract.enrolments(ctx.manifest.transaction))


async def verified_member_owners(context: Context, members: Collection[Address]) -> Mapping[Address, Address]:
    """Return the owner (the account that was invited) of each member account whose invitation to the swarm is proven by
    signatures.

    The chain is queried only if one of `members` is not known yet. If the contract client provides no event history,
    all of `members` count as invited and as their own owners.
    """
    if getattr(context.contract, "enrolments", None) is None:
        return {member: member for member in members}
    if not context.chain.invited.keys() >= {*members}:
        records = await _read_enrollments(context, members)
        context.chain.invited = find_signature_proven_member_accounts(records, context.config, context.domain)
    return context.chain.invited


CHECKPOINT_INTERVAL_ROUNDS, CHECKPOINT_INTERVAL_BLOCKS = 50, 10_000
"""The rounds or else blocks after which the checkpoints advance, and thus the most history that a start reads."""


class HistoryScanner:
    """The reader of the contract's history, which verifies each new member's invitation.

    It also advances the checkpoints that spare a starting peer from reading the whole history (`control.chain.log_scan`).
    A peer may be killed, so closing is too late for that.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._verified: set[Address] = set()
        self._next_check_at = -math.inf
        self._scanned = context.view

    def refresh(self) -> None:
        """Start the reads that are due. They end the peer with `WrongChain` if they show members that no one invited."""
        ctx = self._ctx
        has_history = getattr(ctx.contract, "enrolments", None) is not None  # A custom control layer need not have one.
        if has_history and not self._list_members() <= self._verified:
            ctx.jobs.request(self._verify_invitations)
        due_round = self._scanned.round + CHECKPOINT_INTERVAL_ROUNDS
        due_block = self._scanned.block_number + CHECKPOINT_INTERVAL_BLOCKS
        if ctx.view.round >= due_round or ctx.view.block_number >= due_block:
            self._scanned = ctx.view
            ctx.jobs.request(self._advance_checkpoints)

    def _list_members(self) -> set[Address]:
        return {member.address for member in self._ctx.view.members}

    async def _verify_invitations(self) -> None:
        ctx = self._ctx
        while not self._list_members() <= self._verified:
            await trio.sleep_until(self._next_check_at)
            members = self._list_members()
            try:
                records = await _read_enrollments(ctx, members)
            except SwarmError as error:
                _log.info("Could not read the members' invitations from the blockchain to verify them: %s", error)
            else:
                require_all_members_invited(records, ctx.config, ctx.domain)
                self._verified |= members
            self._next_check_at = trio.current_time() + INVITATION_CHECK_INTERVAL

    async def _advance_checkpoints(self) -> None:
        ctx = self._ctx
        contract, transaction = ctx.contract, ctx.manifest.transaction
        if not isinstance(contract, SwarmContract) or contract.scanner.folder is None:
            return
        try:
            await contract.scanner.summarize(ENROLLMENT_LOGS, transaction)
            if ctx.site.learner.capabilities.belongs_to is not None:
                await contract.count_updates(ctx.store.me, transaction, masked=ctx.config.mask_group != 0)
        except (SwarmError, *MALFORMED_DATA_ERRORS) as error:
            _log.info("Could not advance the checkpoints of the swarm's history: %s", error)

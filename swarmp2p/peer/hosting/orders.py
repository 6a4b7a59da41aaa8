"""The founder's standing orders to the members that joined with its tickets: revocations, renewals and the stop.

The contract knows only votes and invitations, so the members' peers vote and enroll as the founder asks. That gives a
sole founder no new power, since it could admit a majority of its own accounts.
"""

import json
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self, TypeAlias

import trio

from swarmp2p.common.identity import parse_address
from swarmp2p.common.locks import locked
from swarmp2p.common.project_dir import read_saved_command_state, save_command_state
from swarmp2p.control.chain.enrollment import enroll_as_swarm_member, trim_multiaddrs_to_contract_limit
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import NO_ADDRESS, Address, Phase, VoteKind
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof, send_with_eof
from swarmp2p.peer.chain_watcher import update_network_allowlist
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.member_updates import ACKNOWLEDGMENT, CHECK_INTERVAL, keep_members_informed

_log = logging.getLogger(__name__)

ORDERS_FILE = "orders.json"
ORDERS_PROTOCOL_ID = f"{PREFIX}/orders"
RETRY_DELAY = 30.0
BALLOT_RENEWAL_INTERVAL = 86_400.0
"""Seconds after which a vote that has not passed is signed again, well before its ballot expires."""
_MAX_MESSAGE_BYTES = 1 << 16

SignBallot: TypeAlias = Callable[[VoteKind, Address], Awaitable[object]]
"""A function that signs the ballot for a decision and its target."""


@dataclass(frozen=True, slots=True)
class Orders:
    """The stored orders. Commands change them in the founder's home, where the running peer reads them."""

    revoked: tuple[Address, ...] = ()
    members_until: int = 0
    """The Unix time until which the memberships of `extended` should last."""
    extended: tuple[Address, ...] = ()
    stop: bool = False

    @classmethod
    def load(cls, home: Path) -> Self:
        state = read_saved_command_state(home / ORDERS_FILE)
        return cls(**state | {key: tuple(map(bytes.fromhex, state.get(key, ()))) for key in ("revoked", "extended")})

    @classmethod
    def update(cls, home: Path, change: Callable[[Self], Self]) -> None:
        """Change the stored orders under a lock."""
        with locked(home / "orders.lock"):
            orders = change(cls.load(home))
            state = {
                "revoked": [address.hex() for address in orders.revoked],
                "members_until": orders.members_until,
                "extended": [address.hex() for address in orders.extended],
                "stop": orders.stop,
            }
            save_command_state(home / ORDERS_FILE, state)


class OrderService:
    """A background task that follows the founder's orders, and at the founder also sends them.

    Args:
        ctx: The state of a peer whose swarm has one founder.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._vote: SignBallot | None = None
        self._orders = Orders()
        self._renewal: Invitation | None = None
        self._voted_at: dict[tuple[int, VoteKind, Address], float] = {}

    def vote_with(self, sign_ballot: SignBallot) -> None:
        """Start to vote as ordered. Until then, a revoked member is only kept from connecting."""
        self._vote = sign_ballot
        self._ctx.notify_change()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Once it has started, the founder's stored orders apply."""
        ctx = self._ctx
        async with trio.open_nursery() as nursery:
            if ctx.manifest.founders == (ctx.key.address,):
                with suppress(SwarmError, OSError):  # `_keep_reading` reports this.
                    self._adopt(Orders.load(ctx.home.path))
                nursery.start_soon(self._keep_reading)
                nursery.start_soon(keep_members_informed, ctx.host, ORDERS_PROTOCOL_ID, self._message_for)
            else:
                ctx.host.handle(ORDERS_PROTOCOL_ID, self._receive)
            task_status.started()
            while True:
                changed = ctx.next_change_event()
                try:
                    await self._renew()
                    await self._sign_next_vote()
                except (SwarmError, OSError) as error:
                    _log.warning("Could not do what the swarm's founder has asked for: %s (retrying)", error)
                    await trio.sleep(RETRY_DELAY)
                else:
                    await changed.wait()

    def _adopt(self, orders: Orders) -> None:
        self._orders = orders
        self._ctx.revoked = frozenset(orders.revoked)
        update_network_allowlist(self._ctx)
        self._ctx.notify_change()

    def _awaiting_expulsion(self) -> list[Address]:
        members = map(self._ctx.view.owned_by, self._orders.revoked)
        return [member.owner for member in members if member is not None and member.status.enrolled]

    # At the founder

    async def _keep_reading(self) -> None:
        ctx = self._ctx
        while True:
            try:
                orders = Orders.load(ctx.home.path)
                if orders.stop and ctx.view.phase is Phase.STOPPED:  # The members may reopen the swarm.
                    await trio.to_thread.run_sync(Orders.update, ctx.home.path, lambda old: replace(old, stop=False))
                elif orders != self._orders:
                    self._adopt(orders)
            except (SwarmError, OSError) as error:
                _log.warning("Could not read the founder's orders: %s (retrying)", error)
                await trio.sleep(RETRY_DELAY)
            await trio.sleep(CHECK_INTERVAL)

    def _message_for(self, address: Address) -> bytes:
        ctx = self._ctx
        orders = self._orders
        message: dict[str, Any] = {}
        if revoked := self._awaiting_expulsion():
            message["revoked"] = [f"0x{owner.hex()}" for owner in revoked]
        if orders.stop:
            message["stop"] = True
        if (
            address in orders.extended
            and (member := ctx.view.member(address))
            and member.expires < orders.members_until
        ):
            until = orders.members_until
            body = new_invitation_payload(member, ctx.config.purpose, member.max_weight, until, until)
            invitation = Invitation(ctx.manifest.chain_id, ctx.manifest.contract, body)
            message["invitation"] = invitation.signed(ctx.key, ctx.domain).to_json()
        # With the round, orders that are still open also reach a member that has restarted unnoticed.
        return json.dumps(message | {"round": ctx.view.round}).encode() if message else b""

    # At every member

    async def _receive(self, stream: Stream, sender: Address) -> None:
        if self._ctx.manifest.founders != (sender,):
            return
        message = parse_untrusted_json(await receive_until_eof(stream, _MAX_MESSAGE_BYTES))
        self._renewal = Invitation.from_json(message["invitation"]) if "invitation" in message else None
        # This member may not have seen the block with an expulsion that the founder no longer lists.
        revoked = dict.fromkeys([*self._awaiting_expulsion(), *map(parse_address, message.get("revoked", ()))])
        self._adopt(Orders(revoked=(*revoked,), stop=message.get("stop") is True))
        await send_with_eof(stream, ACKNOWLEDGMENT)

    async def _renew(self) -> None:
        ctx = self._ctx
        if self._renewal is None or (me := ctx.view.member(ctx.store.me)) is None or not me.status.enrolled:
            return
        invite = self._renewal.invite
        keeps_terms = invite.term == me.term and invite.max_weight == me.max_weight and not invite.stake
        if keeps_terms and invite.expires > me.expires:
            addresses = trim_multiaddrs_to_contract_limit(ctx.host.multiaddrs())
            await enroll_as_swarm_member(ctx.contract, ctx.manifest, ctx.config, self._renewal, addresses, ctx.clock())
            _log.info("Renewed this peer's membership with an invitation from the founder")
        self._renewal = None

    async def _sign_next_vote(self) -> None:
        """Sign one decision at a time, because each one that passes voids the signatures on the others."""
        view = self._ctx.view
        if self._orders.stop and view.phase is Phase.STOPPED:
            self._orders = replace(self._orders, stop=False)
        decisions = [(VoteKind.EXPEL, owner) for owner in sorted(self._awaiting_expulsion())]
        if self._orders.stop:
            decisions.append((VoteKind.STOP, NO_ADDRESS))
        if self._vote and decisions and (me := view.member(self._ctx.store.me)) and view.voters >> me.index & 1:
            ballot = (view.ballot, *decisions[0])
            if ballot not in self._voted_at or trio.current_time() > self._voted_at[ballot] + BALLOT_RENEWAL_INTERVAL:
                await self._vote(*decisions[0])
                self._voted_at = {ballot: trio.current_time()}

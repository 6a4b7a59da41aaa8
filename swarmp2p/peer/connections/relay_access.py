"""A relay's access control and limits: whose chain requests it answers, and how much traffic it forwards."""

import base64
import math
import resource

import trio

from swarmp2p.common.connection_limits import RateLimiter
from swarmp2p.control.chain.enrollment import is_member_or_has_valid_invitation
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.chain.rpc import RpcClient, passing_on
from swarmp2p.control.terms.invitation import Invitation, require_enough_inviter_signatures
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Standing
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import InvitationRefused, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.relay.rpc_proxy import RequestRefusedError, RpcProxy, too_many_requests_response
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.dataplane.relay.stream_splicing import RelayLimits
from swarmp2p.peer.files.roster_file import RosterFile

ADMITTED_ACCOUNT_CACHE_TTL = 60.0
"""Seconds for which an admitted account is not checked again. Refusals are never cached."""
_MAX_CACHED_ACCOUNTS = 1024
ACCOUNT_LOOKUP_RATE, ACCOUNT_LOOKUP_BURST = 2.0, 20
"""Reads of the swarm's state per second for all unknown accounts together, and how many may happen at once."""
INVITATION_CHECK_RATE, INVITATION_CHECK_BURST = 1.0, 10
"""Checks per second of one account's properly signed invitation against the chain, and how many may happen at once."""
_FDS_PER_RELAYED_CONNECTION = 6
"""The file descriptors that one relayed connection needs: two sockets, and a pipe for each direction."""


def compute_relay_limits_for_bandwidth(mbit: float) -> RelayLimits:
    """Return the limits of a relay that forwards `mbit` Mbit/s per member. A rate of 0 disables relaying."""
    fd_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    max_pairs = math.inf if fd_limit == resource.RLIM_INFINITY else fd_limit // _FDS_PER_RELAYED_CONNECTION
    return RelayLimits(
        bytes_per_second=mbit * 1e6 / 8, max_pairs=int(min(RelayLimits().max_pairs, max_pairs)) if mbit else 0
    )


def enable_rpc_proxy(
    relay: ConnectionAndRpcRelay,
    rpc: RpcClient,
    contract: Control,
    manifest: Manifest,
    config: Config,
    roster: RosterFile | None = None,
) -> None:
    """Let members and invited accounts query this member's chain nodes through its relay port."""
    forward = passing_on(rpc)
    if forward is None:
        return
    relay.rpc_proxy = RpcProxy(forward, rpc.now)
    relay.check_invitation = _OnChainAccessChecker(rpc, contract, manifest, config, roster or RosterFile()).is_allowed


class _OnChainAccessChecker:
    """An access check for accounts that this peer does not know as members, at a bounded cost in chain reads.

    All checks share the latest state of the swarm. An account is only refused on a state that was read for its own
    request. If the rate limit allows no such read, the account is asked to retry. By then some request has refreshed
    the shared state, so a flood of strangers cannot lock out a member who has just joined.
    """

    def __init__(
        self, rpc: RpcClient, contract: Control, manifest: Manifest, config: Config, roster: RosterFile
    ) -> None:
        self._roster = roster
        self._rpc, self._contract, self._manifest, self._config = rpc, contract, manifest, config
        self._allowed_until: dict[Address, float] = {}
        self._view: View | None = None
        self._lookups = RateLimiter(ACCOUNT_LOOKUP_RATE, ACCOUNT_LOOKUP_BURST)
        self._invitation_checks = RateLimiter(INVITATION_CHECK_RATE, INVITATION_CHECK_BURST)

    async def is_allowed(self, account: Address, header: bytes | None) -> bool:
        """Return whether `account` is a member, owns a member's node key, or may enroll by the roster or by `header`.

        Raises:
            RefusedError: A rate limit prevents the check for now.
        """
        if self._standing(account, self._find_member(account)) is Standing.REVOKED:
            return False
        if trio.current_time() < self._allowed_until.get(account, -math.inf):
            return True
        try:
            allowed = await self._check(account, header)
        except SwarmError:  # The chain is not responding. That says nothing about the invitation, so nothing is cached.
            return False
        if allowed:
            if len(self._allowed_until) >= _MAX_CACHED_ACCOUNTS:
                self._allowed_until.clear()
            self._allowed_until[account] = trio.current_time() + ADMITTED_ACCOUNT_CACHE_TTL
        return allowed

    def _find_member(self, account: Address) -> Member | None:
        return None if self._view is None else self._view.member(account) or self._view.owned_by(account)

    def _standing(self, account: Address, member: Member | None) -> Standing:
        return self._roster.current.standing(account, member, self._rpc.now())

    async def _check(self, account: Address, header: bytes | None) -> bool:
        pause = self._lookups.try_acquire()
        if not pause:
            self._view = await self._contract.state()
        if (view := self._view) is not None:
            member = self._find_member(account)
            standing = self._standing(account, member)
            if standing is Standing.REVOKED:
                return False
            # One that has just left or was expelled must be able to read that.
            if member is not None and standing is not Standing.EXPIRED:
                return True
            is_admitted = standing is Standing.ADMITTED
            if is_admitted or (header is not None and await self._is_properly_signed(header, account, view)):
                if pause := self._invitation_checks.try_acquire(account):
                    limit = f"the limit is {INVITATION_CHECK_RATE:g} invitation check per second"
                    raise RequestRefusedError(too_many_requests_response(limit, pause))
                if (
                    is_admitted
                    and self._standing(account, await self._contract.member(account)) is not Standing.STRANGER
                ):
                    return True
                return header is not None and await is_member_or_has_valid_invitation(
                    header, account, self._contract, self._manifest, self._config, self._rpc.now()
                )
        if pause:
            raise RequestRefusedError(
                too_many_requests_response(f"the limit is {ACCOUNT_LOOKUP_RATE:g} membership lookups per second", pause)
            )
        return False

    async def _is_properly_signed(self, header: bytes, account: Address, view: View) -> bool:
        """Return whether the invitation in `header` names `account` and is validly signed. This needs no chain read,
        and a stranger cannot forge it.
        """
        try:
            invitation = Invitation.from_json(base64.b64decode(header, validate=True))
            if invitation.invite.invitee != account:
                return False
            require_enough_inviter_signatures(
                invitation, await self._contract.domain(), self._config, view, self._rpc.now()
            )
        except (ValueError, InvitationRefused):
            return False
        return True

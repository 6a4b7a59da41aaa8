"""Read-only health checks of everything that a node needs to take part in a swarm. They send no transactions."""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key, address_from_public_key, public_key_from_multiaddr
from swarmp2p.common.urls import redact_url
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.signed_document import format_timestamp
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmError
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.network.interface import NetworkStatus, Target
from swarmp2p.peer.files.home_summary import read_training_summary
from swarmp2p.peer.status.connectivity import explain_unreachable_members, explain_why_no_member_is_connected
from swarmp2p.peer.status.member_versions import describe_version_differences
from swarmp2p.peer.status.round_log import describe_membership_expiry
from swarmp2p.peer.status.snapshot import read_fresh_status
from swarmp2p.peer.status.status_file import read_connection_paths
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.project.diagnostics.disk_space import check_disk_space
from swarmp2p.project.diagnostics.gas_balance import check_gas_balance
from swarmp2p.project.diagnostics.route_probes import check_relay, open_probing_dialer, probe_member

EXPIRY_WARNING_DAYS = 60
_MEMBERS_MAY_BE_OFFLINE = CheckResult("members", "training has ended, so the other members may be offline")


async def run_health_checks(
    manifest: Manifest,
    home: Path,
    on_result: Callable[[CheckResult], None],
    *,
    on_state: Callable[[View, Config], None] = lambda view, config: None,
    explain_outage: Callable[[ChainUnreachable], ChainUnreachable] = lambda error: error,
) -> None:
    """Check the disk, key, clock, chain, membership, gas and connectivity.

    Args:
        manifest: The swarm's manifest.
        home: The member's home directory.
        on_result: Receives each result as it arrives.
        on_state: Receives the contract's state and configuration, for further checks.
        explain_outage: Returns the error to report if the blockchain does not answer.
    """
    on_result(check_disk_space(manifest, home))
    key = _check_key(home, on_result)
    own_address = None if key is None else key.address
    dialer = open_probing_dialer(home, key or Key.generate(), on_result)
    for relay in dialer.book.relays:  # The chain may be behind them.
        on_result(await check_relay(dialer, relay))
    try:
        async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
            clock_offset = round(time.time() - contract.rpc.now())
            direction = "ahead of" if clock_offset > 0 else "behind"
            skew_message = f"the system clock is {abs(clock_offset)} s {direction} the blockchain node's clock"
            skew_hint = "Synchronize the incorrect clock with NTP."
            clock_ok = CheckResult("clock", "the system clock is within a minute of the blockchain node's clock")
            on_result(CheckResult("clock", skew_message, (skew_hint,)) if clock_offset else clock_ok)
            view = await contract.state()
            current_round = read_training_summary(home, manifest, view).current_round
            on_result(CheckResult("chain", f"the blockchain node is reachable; the swarm is in round {current_round}"))
            on_state(view, await contract.config())
            if own_address is not None:
                on_result(await _check_membership(contract, own_address, view))
            if own_address is not None and view.phase is not Phase.STOPPED:
                for result in await check_gas_balance(manifest, contract, view, own_address):
                    on_result(result)
            if expiring := _find_expiring_memberships(view, contract.rpc.now()):
                on_result(expiring)
            peer_status = await read_fresh_status(home, manifest.contract) or {}
            if view.phase is Phase.STOPPED and not (peer_status.get("running") and peer_status["connected"]):
                on_result(_MEMBERS_MAY_BE_OFFLINE)
                return
            if peer_status.get("running"):
                on_result(_check_own_port_reachable(peer_status))
                if note := describe_version_differences(peer_status.get("versions", {}), peer_status.get("address")):
                    on_result(CheckResult("versions", note))
            if peer_status.get("running") and (peer_status["connected"] or peer_status["unreached"]):
                messages = peer_status["unreached"] or [
                    f"the running node is connected to {len(peer_status['connected'])} other member(s)"
                    + _list_paths(read_connection_paths(peer_status))
                ]
                on_result(CheckResult("members", messages[0], tuple(messages[1:])))
            else:
                # An app may have turned hole punching off with an argument, which its last status shows.
                dialer.puncher.is_enabled = manifest.settings.hole_punching and peer_status.get("hole_punching", True)
                on_result(await _check_members_reachable(manifest, contract, view, own_address or b"", dialer))
    except SwarmError as error:
        explained = explain_outage(error) if isinstance(error, ChainUnreachable) else error
        on_result(CheckResult("chain", explained.args[0], (explained.hint,)))


def check_ended_swarm(home: Path, manifest: Manifest, view: View, on_result: Callable[[CheckResult], None]) -> None:
    """Check a member whose local record ends with the stop `view`, and whose blockchain does not answer."""
    _check_key(home, on_result)
    message = (
        f"the local record shows that training ended after {read_training_summary(home, manifest, view).rounds} rounds"
    )
    on_result(CheckResult("chain", f"{message}, so the blockchain need not be running"))
    on_result(_MEMBERS_MAY_BE_OFFLINE)


def _check_key(home: Path, on_result: Callable[[CheckResult], None]) -> Key | None:
    """Return the home's key, or report why it cannot be read."""
    try:
        return key_of(home)
    except ConfigError as error:
        on_result(CheckResult("key", error.args[0], (error.hint,)))
        return None


def _check_own_port_reachable(peer_status: Mapping[str, Any]) -> CheckResult:
    """Report whether members have dialed the peer's port.

    Only others can tell whether a port is reachable. It does not have to be, as long as the peer reaches other members.
    """
    listen_addresses, inbound_count = (
        ", ".join(map(redact_url, peer_status.get("listens", ()))),
        len(peer_status.get("dialled_by", ())),
    )
    message = (
        f"{inbound_count} member{'s have' if inbound_count > 1 else ' has'} connected to this port"
        if inbound_count
        else "no member has connected to this port"
    )
    if not inbound_count and peer_status["connected"]:
        # Requests for tickets and for the blockchain are not counted, and a host of that chain needs its port for them.
        message += " to send models, so they travel over outgoing connections"
    return CheckResult("port", f"{listen_addresses}: {message}")


async def _check_membership(contract: SwarmContract, own_address: Address, view: View) -> CheckResult:
    member, name = await contract.member(own_address), f"0x{own_address.hex()}"
    if not member.status.enrolled:
        hint = f"Ask a founder to invite the address {name}, then run `swarmp2p join`."
        return CheckResult("member", f"{name} is not a member of the swarm yet", (hint,))
    if member.expires < time.time() and view.phase is Phase.STOPPED:
        return CheckResult("member", f"this site was a member until {format_timestamp(member.expires)}")
    if member.expires < time.time():
        return CheckResult(
            "member", describe_membership_expiry(member), ("Ask the other members for a new invitation.",)
        )
    return CheckResult("member", f"this site is a member until {format_timestamp(member.expires)}")


def _find_expiring_memberships(view: View, now: float) -> CheckResult | None:
    """Warn of memberships that end soon. This is no failure, because a short one may be intended."""
    expiring = [
        item
        for item in view.members
        if item.is_authorized(now) and item.expires < now + EXPIRY_WARNING_DAYS * SECONDS_PER_DAY
    ]
    if not expiring or view.phase is Phase.STOPPED:
        return None
    first = min(expiring, key=lambda item: item.expires)
    others = f", and {len(expiring) - 1} more within {EXPIRY_WARNING_DAYS} days" * (len(expiring) > 1)
    return CheckResult(
        "expiry",
        f"the membership of 0x{first.address.hex()} expires at {format_timestamp(first.expires)}{others}. Renew with "
        f"new invitations, or in a fleet with `swarmp2p fleet --extend DAYS`",
    )


async def _check_members_reachable(
    manifest: Manifest, contract: SwarmContract, view: View, own_address: Address, dialer: Dialer
) -> CheckResult:
    """Check whether the other members, and the relays in the manifest, answer with their keys."""
    now, targets = time.time(), list[Target]()
    others = [
        item.address
        for item in view.members
        if item.is_authorized(now) and own_address not in (item.address, item.owner)
    ]
    if not others:
        return CheckResult("members", "the swarm has no other members yet")
    published = await contract.addresses()
    multiaddrs_by_address = {other: list(published.get(other, ())) for other in others}
    for relay in manifest.bootstrap:
        if (key := public_key_from_multiaddr(relay)) is not None:
            multiaddrs_by_address.setdefault(address_from_public_key(key), []).append(relay)

    async def dial(address: Address, multiaddrs: Sequence[str]) -> None:
        targets.append(await probe_member(dialer, address, multiaddrs))

    async with trio.open_nursery() as nursery:
        for item in multiaddrs_by_address.items():
            nursery.start_soon(dial, *item)
    reached = frozenset(target.address for target in targets if target.connected)
    own_multiaddrs = next(
        (published[item.address] for item in view.members if own_address in (item.address, item.owner)), ()
    )
    network = NetworkStatus(own_multiaddrs, reached, tuple(targets), 0, 0)
    unreachable = [other for other in others if other not in reached]
    message = f"{len(others) - len(unreachable)} of {len(others)} other members are reachable"
    message += _list_paths({f"0x{key.hex()}": dialer.path_to(key) or "direct" for key in others if key in reached})
    if reached - {*others}:
        message += ", and a relay is reachable"
    if reached:
        return CheckResult(
            "members",
            message
            + (f"; could not reach {explain_unreachable_members(network, unreachable)[0]}" if unreachable else ""),
        )
    reason, *hints = explain_why_no_member_is_connected(network, view, own_address, now) or explain_unreachable_members(
        network, unreachable
    )
    return CheckResult("members", f"{message}. {reason}", tuple(hints))


def _list_paths(paths: Mapping[str, str]) -> str:
    """Say in parentheses which members are reached directly and which are relayed, or return "" if there are none."""
    if len(kinds := {*paths.values()}) < 2:
        return "".join(f" ({'all ' if len(paths) > 1 else ''}{kind})" for kind in kinds)
    relayed = [member for member, path in paths.items() if path == "relayed"]
    return f" (relayed: {', '.join(relayed)}; all others direct)"

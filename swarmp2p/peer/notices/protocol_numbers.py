"""The observation of the members' protocol numbers, from which `core.decisions.upgrades` decides on a pause."""

import logging
from collections.abc import Callable, Mapping

from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.core.facts import OtherProtocols
from swarmp2p.core.types import Address
from swarmp2p.core.version import PROTOCOL, VERSION
from swarmp2p.dataplane.network.interface import Release
from swarmp2p.peer.state.peer_state import PeerState, record_fact

_log = logging.getLogger(__name__)


def describe_mismatch(name: str, release: Release) -> str:
    """Return the sentences that tell this member which side must upgrade."""
    older = name if release.protocol < PROTOCOL else "This member"
    return (
        f"{older} must upgrade swarmp2p. {name} runs {release.version} with protocol {release.protocol}, and this member "
        f"runs {VERSION} with protocol {PROTOCOL}"
    )


def record_protocols(peer: PeerState, releases: Mapping[Address, Release], name_of: Callable[[Address], str]) -> None:
    """Take note of the connected members that have another number, and warn of each new one."""
    numbers = {
        address: release.protocol
        for address, release in releases.items()
        if release.protocol != PROTOCOL and peer.view.member(address) is not None
    }
    for address in numbers.keys() - peer.store.other_protocols.keys():
        _log.warning("%s", describe_mismatch(name_of(address), releases[address]))
    record_fact(peer, OtherProtocols(numbers))


def explain_postponed_update(peer: PeerState, caller: Address, transaction: str) -> str:
    """Return why an older member must not send an update through this peer's port yet, or "" if it may.

    A member that states no number does not pause by itself, and this is the only reason that it can show. It may still
    join a round that has begun, so that no merge leaves it out.
    """
    if peer.store.other_protocols.get(caller, PROTOCOL) >= PROTOCOL or peer.view.closed or peer.view.submitted:
        return ""
    if load_compiled_contract().functions["submitUpdate"].selector.hex() not in transaction.lower():
        return ""
    return f"this member must upgrade swarmp2p to a release with protocol {PROTOCOL} before it sends another update"

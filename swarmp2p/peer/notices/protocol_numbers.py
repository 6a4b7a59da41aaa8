"""The observation of the members' protocol numbers, from which `core.decisions.upgrades` decides on a pause."""

import logging

from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.core.types import Address
from swarmp2p.core.version import PROTOCOL, VERSION
from swarmp2p.dataplane.network.interface import Release
from swarmp2p.peer.context import Context

_log = logging.getLogger(__name__)


def describe_mismatch(name: str, release: Release) -> str:
    """Return the sentences that tell this member which side must upgrade."""
    older = name if release.protocol < PROTOCOL else "This member"
    return (
        f"{older} must upgrade swarmp2p. {name} runs {release.version} with protocol {release.protocol}, and this member "
        f"runs {VERSION} with protocol {PROTOCOL}"
    )


class ProtocolMonitor:
    """The only writer of the members' protocol numbers in the local state."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        if context.tls is not None and context.tls.relay.rpc_proxy is not None:
            context.tls.relay.rpc_proxy.explain_postponement = self._explain_postponed_update

    def refresh(self) -> None:
        """Take note of the connected members that have another number, and warn of each new one."""
        ctx = self._ctx
        store = ctx.store
        releases = {
            address: release
            for address, release in ctx.releases().items()
            if release.protocol != PROTOCOL and ctx.view.member(address) is not None
        }
        for address in releases.keys() - store.other_protocols.keys():
            store.other_protocol_since.setdefault(address, ctx.monotonic_time())
            _log.warning("%s", describe_mismatch(ctx.name_of(address), releases[address]))
        numbers = {address: release.protocol for address, release in releases.items()}
        if numbers != store.other_protocols:
            store.other_protocols = numbers
            ctx.notify_change()

    def _explain_postponed_update(self, caller: Address, transaction: str) -> str:
        """Return why an older member must not send an update through this peer's port yet, or "" if it may.

        A member that states no number does not pause by itself, and this is the only reason that it can show. It may still
        join a round that has begun, so that no merge leaves it out.
        """
        ctx = self._ctx
        if ctx.store.other_protocols.get(caller, PROTOCOL) >= PROTOCOL or ctx.view.closed or ctx.view.submitted:
            return ""
        if load_compiled_contract().functions["submitUpdate"].selector.hex() not in transaction.lower():
            return ""
        return f"this member must upgrade swarmp2p to a release with protocol {PROTOCOL} before it sends another update"

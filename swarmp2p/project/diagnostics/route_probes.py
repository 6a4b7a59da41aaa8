"""The connections with which `swarmp2p check` tests the routes to members and to standalone relays."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.identity import Key
from swarmp2p.common.relay_pass import CALL, RelayPass
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.dialer import Dialer, NoRouteError, UnsupportedProtocolError
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.interface import Target
from swarmp2p.peer.status.connectivity import UNREACHABLE_RELAY_HINT
from swarmp2p.project.diagnostics.check_result import CheckResult


def open_probing_dialer(home: Path, key: Key, on_result: Callable[[CheckResult], None]) -> Dialer:
    """Return a dialer like that of a home's peer, which changes nothing there. Relays forward only a member's `key`."""
    try:
        book = AddressBook(home, is_read_only=True)
    except ConfigError as error:
        on_result(CheckResult("relay", error.args[0], (error.hint,)))
        book = AddressBook()
    return Dialer(key.secret, book)


async def check_relay(dialer: Dialer, relay: RelayPass) -> CheckResult:
    """Check that a standalone relay answers with its key, and accepts the swarm's pass."""
    name = dialer.describe_relay(relay)
    try:
        async with await dialer.open_relay_stream(relay, CALL):
            return CheckResult("relay", f"{name} is reachable, and serves this swarm")
    except OSError as error:
        return CheckResult("relay", f"cannot use {name}: {error}", (UNREACHABLE_RELAY_HINT,))


async def probe_member(dialer: Dialer, address: Address, multiaddrs: Sequence[str]) -> Target:
    """Connect to a key at its published `multiaddrs` or over any other route, and return the outcome."""
    hints = []
    for multiaddr in multiaddrs:
        with suppress(MultiaddrError, ValueError):
            hints.append(host_and_port(Multiaddr(multiaddr)))
    try:
        (await dialer.connect(address, ALPN_HTTP, hints)).close()
    except NoRouteError as error:
        # An early release proves its key, but offers no HTTP on its port.
        if not any(isinstance(failure, UnsupportedProtocolError) for failure in error.failures.values()):
            tried = [(route, getattr(cause, "strerror", None) or str(cause)) for route, cause in error.failures.items()]
            return Target(address, tuple(multiaddrs), False, 1, tried[-1][1] if tried else "", tuple(tried))
    return Target(address, tuple(multiaddrs), True, 0, "")

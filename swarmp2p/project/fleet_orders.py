"""`swarmp2p fleet --revoke`, `--extend` and `--stop`, which store an order and report its effect."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmWaiting
from swarmp2p.core.types import Address, Phase
from swarmp2p.peer.hosting.admission import order_extension, order_revocation
from swarmp2p.peer.hosting.creating import load_own_swarm
from swarmp2p.peer.hosting.orders import Orders

CONFIRMATION_TIMEOUT = 120.0
"""Seconds for which the command waits for the devices. The order stands afterward too."""


def give_orders(
    manifest: Path, home: Path, revoke: Sequence[str], extend: float | None, stop: bool, report: Callable[[str], None]
) -> None:
    """Store orders for the founder's node, and wait until the chain shows their effect.

    Raises:
        ConfigError: If there is no such fleet or device.
        SwarmWaiting: If an order is stored, but has not taken full effect yet.
    """
    if load_own_swarm(manifest, home, key_of(home).address) is None:
        raise ConfigError(f"There is no {manifest} here.", "Run the command in the fleet's directory.")
    given = Orders(revoked=order_revocation(home, revoke), stop=stop)
    if extend is not None:
        order_extension(home, extend)
        given = replace(Orders.load(home), revoked=given.revoked, stop=stop)
    if stop:
        Orders.update(home, lambda old: replace(old, stop=True))
    report("Waiting for the devices.")
    try:
        pending = trio.run(_wait_for_effect, manifest, given)
    except ChainUnreachable:
        raise SwarmWaiting(
            "The order is stored, but the fleet's blockchain does not answer.",
            "Start the founder's node with `swarmp2p fleet`, which passes the order on.",
        ) from None
    if pending:
        raise SwarmWaiting(
            f"The order is stored, but {'; '.join(pending)}.",
            "Keep the founder's node running. Devices follow the order when they connect, and a vote needs most of them.",
        )
    for name in revoke:
        report(f"Revoked {name}.")
    if extend is not None:
        report(f"All memberships last for at least {extend:g} more days.")
    if stop:
        report("The swarm has stopped.")


async def _wait_for_effect(manifest: Path, orders: Orders) -> list[str]:
    names = read_names(names_file(manifest))
    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        view = await contract.state()
        with trio.move_on_after(CONFIRMATION_TIMEOUT):
            while any(_describe_pending(orders, view, names)):
                view = await contract.wait_for_change(view, CONFIRMATION_TIMEOUT)
    return [*_describe_pending(orders, view, names)]


def _describe_pending(orders: Orders, view: View, names: dict[Address, str]) -> Iterator[str]:
    members = {item: names.get(item.owner, f"0x{item.owner.hex()}") for item in view.members if item.status.enrolled}
    if revoked := [name for item, name in members.items() if item.owner in orders.revoked]:
        yield f"the vote to expel {join_with_and(revoked)} has not passed yet"
    if due := [
        name for item, name in members.items() if item.owner in orders.extended and item.expires < orders.members_until
    ]:
        yield f"the memberships of {join_with_and(due)} are not renewed yet"
    if orders.stop and view.phase is not Phase.STOPPED:
        yield "the vote to stop has not passed yet"

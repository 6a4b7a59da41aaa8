"""The local validator networks behind `swarmp2p chain`."""

import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import trio
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]

from swarmp2p.cli.signing import print_result, to_externally_reachable_url
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI
from swarmp2p.control.devchain.legacy.cometbft import CometNetwork, run_cometbft
from swarmp2p.control.devchain.legacy.geth import GethNetwork, run_geth
from swarmp2p.control.devchain.validators import ValidatorNetwork, run_validators
from swarmp2p.core.types import Address


def serve_sites(home: Path, sites: int, port: int, as_json: bool) -> None:
    """Run a local network of swarmp2p's validators and print its endpoints, until the process is stopped."""

    async def announce(network: ValidatorNetwork) -> None:
        print_result(
            as_json,
            _network_to_json(network),
            f"Running chain {network.chain_id} with {sites} sites (data in {home}). Press Ctrl-C to stop.",
            *(f"  {node.url}  {network.names[site]}" for site, node in network.nodes.items()),
        )

    _serve_validator_network(partial(run_validators, home, sites, port), announce)


def serve_cometbft(home: Path, as_json: bool, **options: Any) -> None:
    """Run a local CometBFT network and print its endpoints, until the process is interrupted or terminated.

    Args:
        home: The directory in which the chain is stored.
        as_json: Whether to print JSON instead of text.
        **options: Passed to `run_cometbft`.

    Raises:
        ConfigError: If the network cannot be set up with these options.
        HomeLocked: If another process uses `home`.
        PortInUse: If a node's port is taken.
        ChainUnreachable: If the nodes do not respond.
    """

    async def announce(network: CometNetwork) -> None:
        body = _network_to_json(network) | {"pids": [node.pid for node in network.nodes]}
        nodes = (
            f"  {to_externally_reachable_url(node.url)}  {node.name}  process {node.pid}" for node in network.nodes
        )
        print_result(
            as_json,
            body,
            _format_network_title(network, home),
            *nodes,
            "On this blockchain, gas is free and blocks are final immediately.",
        )

    _serve_validator_network(partial(run_cometbft, home, **options), announce)


def serve_geth(home: Path, accounts: Sequence[Address], as_json: bool, **options: Any) -> None:
    """Run a local geth Clique network and print its endpoints, until the process is interrupted or terminated.

    Args:
        home: The directory in which the chain is stored.
        accounts: The accounts to fund with ether for gas.
        as_json: Whether to print JSON instead of text.
        **options: Passed to `run_geth`.

    Raises:
        ConfigError: If the network cannot be set up with these options.
        HomeLocked: If another process uses `home`.
        PortInUse: If a node's port is taken.
        ChainUnreachable: If the nodes do not respond.
        TransactionFailed: If an account cannot be funded.
    """

    async def announce(network: GethNetwork) -> None:
        funded = [address for address in accounts if await network.fund(address)]
        body = _network_to_json(network) | {
            "validators": [f"0x{node.signer.hex()}" for node in network.validators if node.signer],
            "purse": str(network.purse_file),
            "purse_address": f"0x{network.purse.address.hex()}",
        }
        print_result(
            as_json,
            body,
            _format_network_title(network, home),
            *(f"  {to_externally_reachable_url(node.url)}  {node.name}" for node in network.nodes),
            *(f"Funded 0x{address.hex()} with {TOP_UP_TARGET_BALANCE_WEI // 10**18} ether." for address in funded),
            f"This blockchain has no faucet. Use --fund ADDRESS to send ether for gas from the funding account, "
            f"whose key is in {network.purse_file}.",
        )

    _serve_validator_network(partial(run_geth, home, **options), announce)


def _serve_validator_network(run: Callable[..., Awaitable[None]], announce: Callable[[Any], Awaitable[None]]) -> None:
    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(_cancel_on_signal, nursery.cancel_scope)
            await announce(await nursery.start(run))
            sys.stdout.flush()

    with unwrapped():
        run_with_safe_interrupts(serve)


async def _cancel_on_signal(
    scope: trio.CancelScope, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Cancel `scope` on SIGTERM or SIGHUP. By default, these signals would kill only this process and orphan the nodes."""
    signal_numbers = [signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
        signal_numbers.append(signal.SIGHUP)
    with trio.open_signal_receiver(*signal_numbers) as signals:
        task_status.started()
        async for _ in signals:
            scope.cancel()


def _network_to_json(network: ValidatorNetwork | CometNetwork | GethNetwork) -> dict[str, Any]:
    return {"url": network.urls[0], "urls": network.urls, "chain_id": network.chain_id}


def _format_network_title(network: CometNetwork | GethNetwork, home: Path) -> str:
    count = len(network.validators)
    return f"Running chain {network.chain_id} with {count} validators (data in {home}). Press Ctrl-C to stop."

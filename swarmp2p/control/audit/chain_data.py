"""The chain data that an audit examines, and the function that reads it from the chain's nodes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from swarmp2p.common.identity import Key
from swarmp2p.common.paged import ITEMS_PER_PAGE, PagedDict, PagedList
from swarmp2p.control.audit.transaction_checks import SIGNED_EVENTS, SignedCall, recover_signed_calls
from swarmp2p.control.chain.block_numbers import find_deployment_block
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import (
    convert_l1_to_l2_block_numbers,
    decode_logs,
    fetch_block_times,
    fetch_transactions,
    scan_logs,
)
from swarmp2p.control.chain.interface import RoundResult
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.checkpoint import Checkpoint
from swarmp2p.core.config import Config
from swarmp2p.core.contract_events import Merged, SwarmContractEvent
from swarmp2p.core.contract_state import OwnersByNodeKey
from swarmp2p.core.merge_tally import MergeTally, tally_events
from swarmp2p.core.types import NO_DIGEST, Address, Digest


@dataclass(frozen=True, slots=True)
class SwarmStateAndHistory:
    """The state and history of a swarm that an audit reads from the chain."""

    chain_id: int
    contract: Address
    domain: Digest
    """The EIP-712 domain separator that the contract reports."""
    config: Config
    view: View
    results: Mapping[int, RoundResult]
    """The contract's result for every merged round, by round number."""
    records: Sequence[SwarmContractEvent]
    """The contract's events in chain order, up to the block of `view`."""
    signed_calls: Mapping[int, SignedCall] | None = None
    """The calls behind the events in `SIGNED_EVENTS` by position in `records`, or None on a simulated chain."""
    checkpoint: Checkpoint | None = None
    """The state at which a history without the swarm's first rounds begins. The first `records` belong to it."""

    def tally(self, model_round: int) -> MergeTally:
        """Count the merges that lead to the model of `model_round`, which is the head or one of its ancestors."""
        if self.checkpoint is None:
            return tally_events(self.records, model_round)
        return tally_events(self.records, model_round, self.checkpoint.tally, self.checkpoint.event_count)


class DecodedLogs:
    """The events and the signed calls in a swarm's logs, which are added in chain order and need little memory."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._owners = OwnersByNodeKey()
        self.events: PagedList[SwarmContractEvent] = PagedList(is_frozen=True)
        self.calls: PagedDict[SignedCall] = PagedDict(is_frozen=True)

    def add(
        self, logs: Sequence[Mapping[str, Any]], transactions: Mapping[str, Mapping[str, Any]], times: Mapping[str, int]
    ) -> None:
        manifest, first = self._manifest, len(self.events)
        self.events.extend(decode_logs(manifest.contract, logs, transactions, times, self._owners))
        for position, call in recover_signed_calls(logs, transactions, manifest.chain_id, manifest.contract).items():
            self.calls[first + position] = call


async def read_chain_data(manifest: Manifest) -> SwarmStateAndHistory:
    """Read a swarm's entire history from the nodes that its manifest lists. No account is needed.

    Raises:
        WrongChain: If the nodes do not have the swarm's contract or its full history.
        ChainUnreachable: If no node responds.
    """
    async with RpcClient.of(manifest) as rpc:
        contract = SwarmContract(rpc, manifest.contract, Key.generate().secret)
        config = await contract.check()
        view = await contract.state()
        first = await find_deployment_block(rpc, manifest.contract, view.block_number, manifest.transaction)
        decoded = DecodedLogs(manifest)

        async def decode(logs: list[dict[str, Any]]) -> None:
            transactions = await fetch_transactions(rpc, logs, SIGNED_EVENTS)
            decoded.add(logs, transactions, await fetch_block_times(rpc, {log["blockNumber"] for log in logs}))

        await scan_logs(rpc, manifest.contract, first, view.block_number, decode)
        results = await _read_results(contract, view, decoded.events)
        return SwarmStateAndHistory(
            int(await rpc.call("eth_chainId"), 16),
            manifest.contract,
            await contract.domain(),
            config,
            view,
            results,
            decoded.events,
            decoded.calls,
        )


async def _read_results(
    contract: SwarmContract, view: View, events: Sequence[SwarmContractEvent]
) -> Mapping[int, RoundResult]:
    """Read the results of all rounds, so that they do not depend on the events with which they are compared."""
    results: PagedDict[RoundResult] = PagedDict(is_frozen=True)
    merges: PagedDict[Merged] = PagedDict(is_frozen=True)
    if contract.numbers.uses_parent_numbers:
        merges.update((event.round, event) for event in events if isinstance(event, Merged))
    for first in range(1, view.round + 1, ITEMS_PER_PAGE):
        rounds = range(first, min(first + ITEMS_PER_PAGE, view.round + 1))
        page = await contract.results(rounds)
        if contract.numbers.uses_parent_numbers:
            page = convert_l1_to_l2_block_numbers(page, [merges[each] for each in rounds if each in merges], view)
        for round_, result in page.items():
            if result.merged != NO_DIGEST and result.block_number <= view.block_number:
                results[round_] = result
    return results

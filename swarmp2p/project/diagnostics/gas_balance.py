"""The check that a member's balance covers the transaction fees of the swarm's remaining rounds."""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.control.audit.record_file import MALFORMED_DATA_ERRORS
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.fees import FeeOracle, add_gas_margin, format_gwei
from swarmp2p.control.chain.history import decode_event_arguments, event_name_of, get_swarm_event_topics, read_logs
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import SwarmError, TransactionFailed
from swarmp2p.core.types import Address, Phase
from swarmp2p.project.diagnostics.check_result import FEES_IN_TEST_CURRENCY, FREE_TRANSACTIONS, CheckResult
from swarmp2p.reporting.view_model import DEV_CHAIN_IDS

APPROX_GAS_PER_ROUND = 150_000
"""The gas that a member typically pays for in one round, for when it has not taken part in any recent one."""
SAMPLED_ROUNDS = 10
SAMPLING_TIMEOUT = 10.0
LOW_BALANCE_ROUNDS, LOW_BALANCE_DAYS = 1_000, 30
"""The rounds, or in a paced swarm the days, that the balance should cover if the swarm has no end."""


async def check_gas_balance(
    manifest: Manifest, contract: SwarmContract, view: View, account: Address
) -> list[CheckResult]:
    """Estimate for how many rounds `account` can pay at the current gas price, and warn if the swarm needs more."""
    rpc = contract.rpc
    try:
        fees = await FeeOracle(rpc, account).fees()
    except TransactionFailed as error:
        return [CheckResult("gas", error.args[0], (error.hint,))]
    if fees.is_free:
        return [CheckResult("gas", FREE_TRANSACTIONS)]
    if await rpc.probe_swarm_methods():  # The embedded chain refills accounts.
        return [CheckResult("gas", FEES_IN_TEST_CURRENCY)]
    rounds_per_merge = 2 if manifest.config().mask_group else 1
    gas = rounds_per_merge * (await _measure_gas_per_round(contract, view, account) or APPROX_GAS_PER_ROUND)
    price = max(1, await rpc.number("eth_gasPrice"))
    # A node accepts a transaction only if the balance covers its whole gas limit at the highest offered price.
    reserve = add_gas_margin(gas) * (fees.price or fees.cap)
    rounds = max(0, await rpc.number("eth_getBalance", to_hex(account), "latest") - reserve) // (gas * price)
    return judge_affordable_rounds(manifest, view, account, rounds, f"{gas:,} gas each at {format_gwei(price)} gwei")


def judge_affordable_rounds(
    manifest: Manifest, view: View, account: Address, rounds: int, cost: str
) -> list[CheckResult]:
    """Compare the `rounds` that a balance covers with those that the swarm needs. `cost` describes one round's cost."""
    message = f"the account balance covers the transaction fees of about {rounds:,} rounds ({cost})"
    has_no_end = view.max_rounds == UNLIMITED_ROUNDS
    me = view.member(account)
    if view.phase is Phase.STOPPED or (me is not None and me.is_observer):
        needed = 0
    elif has_no_end and manifest.every:
        needed = math.ceil(LOW_BALANCE_DAYS * SECONDS_PER_DAY / manifest.every)
    else:
        needed = LOW_BALANCE_ROUNDS if has_no_end else view.max_rounds - view.merged_rounds
    if rounds >= needed:
        is_routine = manifest.chain_id in DEV_CHAIN_IDS and not has_no_end
        return [CheckResult("gas", FEES_IN_TEST_CURRENCY if is_routine else message)]
    hint = f"Send funds to {to_hex(account)} to pay the transaction fees"
    if not rounds:
        return [CheckResult("gas", message, (f"{hint}.",))]
    demand = "has no round limit" if has_no_end else f"has up to {needed:,} rounds left"
    return [CheckResult("gas", message), CheckResult("funds", f"the balance is low for a swarm that {demand}. {hint}")]


async def _measure_gas_per_round(contract: SwarmContract, view: View, account: Address) -> int | None:
    """Return the mean gas of a member's updates and merges in the recent rounds in which it submitted.

    Return None if there are none, or the node does not provide them in time.
    """
    if contract.numbers.uses_parent_numbers:  # The results of rounds then name blocks of another chain.
        return None
    with trio.move_on_after(timeouts.adapt(SAMPLING_TIMEOUT)), suppress(SwarmError, *MALFORMED_DATA_ERRORS):
        results = await contract.results(range(max(1, view.head_round - SAMPLED_ROUNDS), view.head_round + 1))
        blocks = [result.block_number for result in results.values() if result.block_number]
        if len(blocks) < 2:
            return None
        topics = get_swarm_event_topics(("Updated", "Merged"))
        logs = await read_logs(contract.rpc, contract.address, topics, min(blocks) + 1, max(blocks))
        updates = [log for log in logs if event_name_of(log) == "Updated" and _submitter_of(log) == account]
        merges = [log for log in logs if event_name_of(log) == "Merged"]
        hashes = {log["transactionHash"] for log in (*updates, *merges)}
        receipts = await contract.rpc.batch([("eth_getTransactionReceipt", (hash_,)) for hash_ in sorted(hashes)])
        gas = sum(int(receipt["gasUsed"], 16) for receipt in receipts if from_hex(receipt["from"]) == account)
        return gas // len(updates) if updates else None
    return None


def _submitter_of(log: Mapping[str, Any]) -> Address:
    return bytes(decode_event_arguments(load_compiled_contract(), "Updated", log)["address"])

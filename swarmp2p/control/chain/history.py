"""Reading the history of a swarm and its treasury from contract events and the transactions that caused them."""

import logging
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any, TypeAlias, get_args

import trio
from eth_abi.abi import decode
from eth_abi.exceptions import DecodingError

from swarmp2p import timeouts
from swarmp2p.common.identity import keccak256
from swarmp2p.common.paged import PagedList
from swarmp2p.control.chain.abi_codec import (
    AbiFunction,
    Artefact,
    load_compiled_contract,
    solidity_to_python_field_name,
)
from swarmp2p.control.chain.accounts import recover_signer
from swarmp2p.control.chain.block_numbers import find_deployment_block
from swarmp2p.control.chain.interface import RoundResult
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, from_hex, is_hex_quantity
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import (
    Acquitted,
    DecodedContractCall,
    EnrolCall,
    Enrolled,
    ExecuteCall,
    Expelled,
    FinalizeCall,
    KeyNamed,
    Merged,
    NameKeyCall,
    Opened,
    Reopened,
    RolledBack,
    Sealed,
    SwarmContractEvent,
    UnseenCall,
    Updated,
    VoteOutcomeEvent,
)
from swarmp2p.core.contract_state import Block, Event, OwnersByNodeKey
from swarmp2p.core.errors import ChainUnreachable, WrongChain
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.model_slices import first_aggregator_of_each_slice, round_seed, shuffle_members
from swarmp2p.core.treasury_types import TreasuryEvent
from swarmp2p.core.types import NO_ADDRESS, NO_DIGEST, Address, Digest, ValidationReportFlag, VoteKind, abi_word

Logs: TypeAlias = list[dict[str, Any]]

FIRST_WINDOW_BLOCKS = 250
"""The number of blocks in the first window of a long scan."""
LOGS_PER_WINDOW = 250
"""The number of logs to which windows adapt, so that a long scan needs little memory."""
_COMMON_BLOCK_RANGE_LIMITS = (
    1_000_000,
    100_000,
    50_000,
    20_000,
    10_000,
    5_000,
    3_000,
    2_000,
    1_000,
    500,
    200,
    100,
    50,
    20,
    10,
    5,
    2,
    1,
)
"""The block range limits that nodes commonly apply to log queries. They are tried in turn if an error names no limit."""
_FALLBACK_LOG_QUERY_BLOCK_LIMITS = (10_000, 1_000)
_MAX_BLOCK_RANGE_LIMIT_RETRIES = 3
"""The number of consecutive rejections for which a limit stated in the node's error message is trusted."""
_SLOW_SCAN_WARNING_REQUEST_COUNT = 200
"""The number of remaining log requests above which the user is warned that the scan takes long."""
_METHOD_NOT_FOUND_CODE = -32601
_INVALID_PARAMS_CODE = -32602
"""The error code with which geth and Besu reject blocks that they do not have yet. Some nodes also use it for long
ranges.
"""
_LAGGING_NODE_TIMEOUT, _LAGGING_NODE_POLL_INTERVAL = 10.0, 0.25
"""Seconds to wait for a lagging node to catch up, and seconds between polls."""
_MAX_LAG_BLOCKS = 32
_MAX_LAGGING_ANSWERS = 6
"""The consecutive rejections of the newest blocks that are put down to a lagging node, and not to the range's size."""
_BLOCK_RANGE_PATTERN = re.compile(r"\b[1-9]\d*\s*(?:-|to)\s*\d+\b")
"""A range of block numbers in an error message, such as the requested range, which must not be mistaken for a limit."""
_BLOCK_COUNT_PATTERN = re.compile(r"(\d[\d,]*)\s*(k?)(?: of)? blocks?\b", re.IGNORECASE)
_NUMBER_IN_ERROR_PATTERN = re.compile(r"\b(\d[\d,]*)\s*(k?)\b", re.IGNORECASE)

_log = logging.getLogger(__name__)


async def read_logs(
    rpc: RpcClient, contract: Address, topics: Sequence[bytes], first: int, last: int, *, indexed: Sequence[bytes] = ()
) -> list[dict[str, Any]]:
    """Return a contract's raw logs with any of `topics` from block `first` to block `last`, in chain order.

    `indexed` restricts the result to events whose first indexed arguments have these ABI-encoded values.

    Nodes differ in how many blocks or logs they serve per request. Once a node has rejected a range size, the RPC
    client requests smaller ranges for a while.
    """
    logs: list[dict[str, Any]] = []
    lags = 0
    rejections, previous_limit = 0, rpc.blocks_at_once
    while first <= last:
        span = min(last + 1 - first, rpc.blocks_at_once)
        log_filter = {
            "address": "0x" + contract.hex(),
            "fromBlock": hex(first),
            "toBlock": hex(first + span - 1),
            "topics": [["0x" + topic.hex() for topic in topics], *("0x" + value.hex() for value in indexed)],
        }
        try:
            logs += await rpc.call("eth_getLogs", log_filter)
        except JsonRpcResponseError as error:
            may_lag = error.code == _INVALID_PARAMS_CODE and parse_block_range_limit(error.message, span) is None
            if may_lag and lags < _MAX_LAGGING_ANSWERS and await _wait_for_lagging_node(rpc, first + span - 1):
                lags += 1
                continue
            if span == 1 or error.code == _METHOD_NOT_FOUND_CODE:
                rpc.blocks_at_once = max(rpc.blocks_at_once, previous_limit)  # The range was not the cause.
                raise
            rejections += 1
            stated_limit = (
                parse_block_range_limit(error.message, span) if rejections <= _MAX_BLOCK_RANGE_LIMIT_RETRIES else None
            )
            rpc.blocks_at_once = stated_limit or next(limit for limit in _COMMON_BLOCK_RANGE_LIMITS if limit < span)
            continue
        except ChainUnreachable:
            # Scanning many blocks may exceed the timeout of the node or of a gateway in front of it.
            if span <= _FALLBACK_LOG_QUERY_BLOCK_LIMITS[-1]:
                raise
            rpc.blocks_at_once = next(limit for limit in _FALLBACK_LOG_QUERY_BLOCK_LIMITS if limit < span)
            continue
        first += span
        if rejections:
            _warn_of_slow_scan(span, last + 1 - first)
        lags = 0
        rejections, previous_limit = 0, rpc.blocks_at_once
    return sorted(logs, key=lambda log: (int(log["blockNumber"], 16), int(log["logIndex"], 16)))


def _warn_of_slow_scan(span: int, remaining_blocks: int) -> None:
    if (remaining_requests := -(-remaining_blocks // span)) > _SLOW_SCAN_WARNING_REQUEST_COUNT:
        _log.warning(
            "The blockchain node returns event logs for only %d blocks per request, so reading the history "
            "takes %d more requests",
            span,
            remaining_requests,
        )


async def scan_logs(
    rpc: RpcClient, contract: Address, first: int, last: int, consume: Callable[[Logs], Awaitable[None]]
) -> None:
    """Pass all of a swarm contract's logs from block `first` to block `last` to `consume`, some whole blocks at a time."""
    window = FIRST_WINDOW_BLOCKS
    while first <= last:
        end = min(first + window - 1, last)
        limit = rpc.blocks_at_once
        if logs := await read_logs(rpc, contract, get_swarm_event_topics(), first, end):
            await consume(logs)
        if rpc.blocks_at_once < limit:
            _warn_of_slow_scan(rpc.blocks_at_once, last - end)
        window = adapt_window(window, end + 1 - first, len(logs))
        first = end + 1


def adapt_window(window: int, blocks: int, logs: int) -> int:
    """Return the number of blocks to read next, after a `window` that found a number of `logs` in its `blocks`."""
    return max(1, min(2 * window, blocks * LOGS_PER_WINDOW // max(1, logs)))


async def _wait_for_lagging_node(rpc: RpcClient, block_number: int) -> bool:
    """Return whether a block is so new that a node may have lacked it, after giving that node time to catch up.

    A provider has several nodes behind one URL, so the one that reports the newest block may not be the one that lags.
    """
    if block_number < await rpc.block_number() - _MAX_LAG_BLOCKS:
        return False
    with trio.move_on_after(timeouts.scale_for_latency(_LAGGING_NODE_TIMEOUT)):
        while True:
            await trio.sleep(_LAGGING_NODE_POLL_INTERVAL)
            if await rpc.block_number() >= block_number:
                return True
    return False


def parse_block_range_limit(message: str, span: int) -> int | None:
    """Extract the block range limit from the message with which a node rejected a range of `span` blocks, or return
    `None`.
    """
    stripped = _BLOCK_RANGE_PATTERN.sub("", re.sub(r"\[[^\]]*\]|0x[0-9a-f]+", "", message))
    numbers = _BLOCK_COUNT_PATTERN.findall(stripped)
    if (
        not numbers
        and re.search(r"range|blocks", stripped)
        and not re.search(r"results|(?<!get)logs", stripped, re.IGNORECASE)
    ):
        numbers = _NUMBER_IN_ERROR_PATTERN.findall(stripped)
    limits = [int(digits.replace(",", "")) * (1000 if thousand else 1) for digits, thousand in numbers]
    return next((limit for limit in reversed(limits) if 0 < limit < span), None)


_ABI_WORD_BYTES = 32


def find_calls_embedded_in_calldata(function: AbiFunction, data: bytes) -> list[tuple[Any, ...]]:
    """Return the decoded arguments of every complete call of `function` that is embedded in a transaction's input."""
    calls = []
    offset = data.find(function.selector, _ABI_WORD_BYTES)
    while offset >= 0:
        length = int.from_bytes(data[offset - _ABI_WORD_BYTES : offset], "big")
        if len(function.selector) < length <= len(data) - offset:
            with suppress(DecodingError, OverflowError):
                calls.append(decode(function.inputs, data[offset + len(function.selector) : offset + length]))
        offset = data.find(function.selector, offset + 1)
    return calls


def vote_implied_by_event(record: VoteOutcomeEvent) -> tuple[VoteKind, Address, int]:
    """Return the kind, target and argument of the members' vote that must have caused a contract event, such as an
    expulsion or a rollback.
    """
    match record:
        case Expelled():
            return (VoteKind.EXPEL_AND_SLASH if record.slash else VoteKind.EXPEL), record.address, 0
        case Acquitted():
            return VoteKind.ACQUIT, record.address, 0
        case RolledBack():
            return VoteKind.ROLLBACK, NO_ADDRESS, record.to_round
        case Reopened():
            return VoteKind.REOPEN, NO_ADDRESS, record.max_rounds
        case _:
            return VoteKind.STOP, NO_ADDRESS, 0


def call_may_have_caused_event(
    record: Enrolled | VoteOutcomeEvent, call: DecodedContractCall, owner_of: Callable[[Address], Address]
) -> bool:
    """Return whether a contract call may have emitted the event `record`, since one transaction can contain several
    calls.

    `owner_of` maps a node's signing key to the member account for which it signs.
    """
    if isinstance(record, Enrolled):
        invited = owner_of(record.address), record.term
        return isinstance(call, EnrolCall) and (call.invite.invitee, call.invite.term) == invited
    kind, target, arg = vote_implied_by_event(record)
    if not isinstance(call, ExecuteCall) or (call.vote.kind, call.vote.arg) != (kind, arg):
        return False
    return target == NO_ADDRESS or owner_of(call.vote.target) == owner_of(target)


_EMITTING_FUNCTION_BY_EVENT = {
    "Enrolled": "enrol",
    "KeyNamed": "nameKey",
    "Merged": "finalize",
    "Expelled": "execute",
    "Acquitted": "execute",
    "RolledBack": "execute",
    "Reopened": "execute",
    "Stopped": "execute",
}
"""The contract function behind each event whose transaction holds more information, namely its signers and signatures."""
_FUNCTIONS_CALLABLE_BY_CONTRACTS = ("enrol", "execute")
"""The functions that other contracts, such as wallets, may call."""
EVENT_CLASSES_BY_NAME: dict[str, Any] = {kind.__name__: kind for kind in get_args(SwarmContractEvent)}
"""The record class for each event of the swarm contract.

Each field of a record is an event argument, the block's number or timestamp, or the call.
"""


def _build_event_record(
    name: str,
    values: Mapping[str, Any],
    block_number: int,
    timestamp: int,
    call: DecodedContractCall | UnseenCall | None = None,
) -> Any:
    """Build the dataclass for a contract event from the event's arguments. Raise `ValueError` for a value that the
    contract never emits.
    """
    fields = {**values, "block_number": block_number, "block_timestamp": timestamp, "call": call}
    if "flags" in fields:
        fields["flags"] = ValidationReportFlag(fields["flags"])
    return EVENT_CLASSES_BY_NAME[name](*(fields[field] for field in EVENT_CLASSES_BY_NAME[name].__match_args__))


def convert_simulated_event_to_record(
    event: Event, block: Block, call: DecodedContractCall | UnseenCall | None = None
) -> SwarmContractEvent | None:
    """Convert an event from the Python simulation of the contract to the dataclass that represents the on-chain event,
    or return `None` if there is no such class.
    """
    if event.name not in EVENT_CLASSES_BY_NAME:
        return None
    names = (
        solidity_to_python_field_name(entry["name"]) for entry in load_compiled_contract().events[event.name].inputs
    )
    record: SwarmContractEvent = _build_event_record(
        event.name, dict(zip(names, event.args, strict=True)), block.number, block.timestamp, call
    )
    return record


async def read_swarm_contract_events(
    rpc: RpcClient,
    contract: Address,
    last_block: int,
    transaction: bytes = b"",
    *,
    events: Collection[str] = frozenset(EVENT_CLASSES_BY_NAME),
) -> tuple[SwarmContractEvent, ...]:
    """Return a swarm contract's decoded events up to a block, in chain order.

    Args:
        rpc: The RPC client.
        contract: The address of the contract.
        last_block: The last block to read.
        transaction: The hash of the deployment transaction from the manifest, which saves many requests on a long
            chain.
        events: The names of the events to read. Defaults to all.

    Raises:
        WrongChain: If an event or transaction cannot be from a swarm contract, or the node has pruned it.
    """
    first = await find_deployment_block(rpc, contract, last_block, transaction)
    logs = await read_logs(rpc, contract, get_swarm_event_topics(events), first, last_block)
    return tuple(await logs_to_event_records(rpc, contract, logs))


async def read_round_leaders(
    rpc: RpcClient, contract: Address, salt: Digest, round_: int, transaction: bytes = b""
) -> tuple[Address, ...]:
    """Repeat a round's election from its events, and return each slice's leader, or nothing if it has not been sealed.

    The contract's own `leaders` answers only during the merge. The round's events still hold the inputs of the election
    after a rollback has replaced its head, or after another member has taken the index of one that left.

    Args:
        rpc: The RPC client.
        contract: The address of the contract.
        salt: The contract's salt.
        round_: The number of the round.
        transaction: The hash of the deployment transaction, which saves many requests on a long chain.
    """
    last = await rpc.block_number()
    first = await find_deployment_block(rpc, contract, last, transaction)
    topics = get_swarm_event_topics(("Opened", "Updated", "Sealed"))
    logs = await read_logs(rpc, contract, topics, first, last, indexed=[abi_word(round_)])
    head = NO_DIGEST
    address_by_index: dict[int, Address] = {}
    for log in logs:
        match _log_to_event_record(event_name_of(log), log, 0):
            case Opened() as opened:
                head = opened.head
            case Updated() as update:
                address_by_index[update.index] = update.address
            case Sealed() as sealed:
                order = shuffle_members(sealed.roster, round_seed(salt, round_, head, keccak256), keccak256)
                return tuple(address_by_index[index] for index in first_aggregator_of_each_slice(order, sealed.k))
    return ()


def get_swarm_event_topics(events: Collection[str] = frozenset(EVENT_CLASSES_BY_NAME)) -> list[bytes]:
    """Return the log topics for querying the given swarm contract events."""
    return sorted(load_compiled_contract().events[name].topic for name in EVENT_CLASSES_BY_NAME if name in events)


async def logs_to_event_records(
    rpc: RpcClient,
    contract: Address,
    logs: Sequence[Mapping[str, Any]],
    *,
    times: Mapping[str, int] | None = None,
    owners: OwnersByNodeKey | None = None,
) -> list[SwarmContractEvent]:
    """Decode a swarm contract's raw logs into event dataclasses, keeping their order.

    Args:
        rpc: The RPC client.
        contract: The address of the contract.
        logs: The raw logs.
        times: The Unix timestamps of the blocks by hex block number, or `None` to query the node.
        owners: The member accounts for which previously registered node signing keys act. Keys registered in `logs` are
            added.
    """
    transactions = await fetch_transactions(rpc, logs)
    if times is None:
        times = await fetch_block_times(rpc, {log["blockNumber"] for log in logs})
    return decode_logs(contract, logs, transactions, times, owners)


@cache
def _event_names_by_topic() -> dict[bytes, str]:
    return {load_compiled_contract().events[name].topic: name for name in EVENT_CLASSES_BY_NAME}


def event_name_of(log: Mapping[str, Any]) -> str:
    """Return the name of the swarm contract's event that a raw log holds, or raise `KeyError` if it holds none."""
    return _event_names_by_topic()[from_hex(log["topics"][0])]


async def fetch_transactions(
    rpc: RpcClient, logs: Sequence[Mapping[str, Any]], also_for: Collection[str] = ()
) -> dict[str, dict[str, Any]]:
    """Return the transactions that `decode_logs` needs for `logs`, and those of the events `also_for`, by hash."""
    names = {*_EMITTING_FUNCTION_BY_EVENT, *also_for}
    hashes = dict.fromkeys(log["transactionHash"] for log in logs if event_name_of(log) in names)
    return await _batch_rpc_keyed_by_first_param(rpc, "eth_getTransactionByHash", [(hash_,) for hash_ in hashes])


def decode_logs(
    contract: Address,
    logs: Sequence[Mapping[str, Any]],
    transactions: Mapping[str, Mapping[str, Any]],
    times: Mapping[str, int],
    owners: OwnersByNodeKey | None = None,
) -> list[SwarmContractEvent]:
    """Decode raw logs as `logs_to_event_records` does, from transactions and timestamps that were fetched before."""
    owners = OwnersByNodeKey() if owners is None else owners
    records: list[SwarmContractEvent] = []
    for log in logs:
        name = event_name_of(log)
        record = _log_to_event_record(name, log, times[log["blockNumber"]])
        if name in _EMITTING_FUNCTION_BY_EVENT:
            transaction = transactions[log["transactionHash"]]
            record = replace(
                record,
                call=_find_call_that_emitted_event(
                    _EMITTING_FUNCTION_BY_EVENT[name], record, transaction, contract, owners
                ),
            )
        if isinstance(record, KeyNamed):
            owners[record.key] = record.owner
        records.append(record)
    return records


def decode_logs_without_calls(logs: Sequence[Mapping[str, Any]]) -> list[SwarmContractEvent]:
    """Decode raw logs into events that lack their transactions' arguments and their times."""
    return [_log_to_event_record(event_name_of(log), log, 0) for log in logs]


async def fetch_block_times(rpc: RpcClient, numbers: Collection[str]) -> dict[str, int]:
    """Return the Unix timestamps of blocks, by hex block number."""
    blocks = await _batch_rpc_keyed_by_first_param(
        rpc, "eth_getBlockByNumber", [(number, False) for number in sorted(numbers)]
    )
    return {number: int(block["timestamp"], 16) for number, block in blocks.items()}


def convert_l1_to_l2_block_numbers(
    results: Mapping[int, RoundResult], records: Sequence[SwarmContractEvent], view: View
) -> dict[int, RoundResult]:
    """Replace the parent-chain (L1) block numbers in the results of training rounds with the numbers of the rollup (L2)
    blocks that contain their events.

    This is needed on rollups, where a contract sees another chain's block numbers (see `blocks`). A result without an
    event gets 0, or the block after that of the contract state `view` if that state is older than the result.
    """
    blocks = {record.round: record.block_number for record in records if isinstance(record, Merged)}
    return {
        round_: replace(
            result,
            block_number=blocks.get(round_, 0 if result.timestamp <= view.block_timestamp else view.block_number + 1),
        )
        for round_, result in results.items()
    }


async def _batch_rpc_keyed_by_first_param(
    rpc: RpcClient, method: str, params: Sequence[tuple[Any, ...]]
) -> dict[Any, dict[str, Any]]:
    """Send a batch of requests, and return the responses keyed by each request's first parameter."""
    responses = await rpc.batch([(method, request_params) for request_params in params])
    for request_params, response in zip(params, responses, strict=True):
        if response is None:
            raise WrongChain(
                f"The blockchain node no longer has the block or transaction {request_params[0]}, which is part "
                f"of the swarm's history.",
                "Use a node that keeps the full history (an archive node).",
            )
    return {request_params[0]: response for request_params, response in zip(params, responses, strict=True)}


def _log_to_event_record(name: str, log: Mapping[str, Any], timestamp: int) -> Any:
    """Decode a raw log into an event dataclass, without looking up the contract call that emitted it."""
    values = decode_event_arguments(load_compiled_contract(), name, log)
    try:
        return _build_event_record(name, values, int(log["blockNumber"], 16), timestamp)
    except ValueError as error:
        raise _undecodable_event_log_error(name, log, error) from None


def decode_event_arguments(compiled: Artefact, name: str, log: Mapping[str, Any]) -> dict[str, Any]:
    """Decode an event's arguments from a log into a dictionary by name, with addresses as 20 bytes.

    Raises:
        WrongChain: If the log does not match the event.
    """
    try:
        return compiled.events[name].decode_log([from_hex(topic) for topic in log["topics"]], from_hex(log["data"]))
    except ValueError as error:
        raise _undecodable_event_log_error(name, log, error) from None


def _undecodable_event_log_error(name: str, log: Mapping[str, Any], error: Exception) -> WrongChain:
    return WrongChain(
        f"The {name} event in block {log['blockNumber']} cannot be decoded as an event of a swarm contract ({error}).",
        "Check the contract's address.",
    )


def decode_direct_contract_call(name: str, transaction: Mapping[str, Any], contract: Address) -> Any:
    """Decode a transaction as a direct call of the function `name` on `contract`, or return `None` if it is not one."""
    function, data = load_compiled_contract().functions[name], _get_transaction_calldata(transaction)
    if not _is_tx_sent_to_contract(transaction, contract) or data[:4] != function.selector:
        return None
    try:
        sender = recover_signer(transaction) if name == "nameKey" else from_hex(transaction["from"])
        return _DECODED_CALL_FACTORIES_BY_FUNCTION[name](sender, *decode(function.inputs, data[4:]))
    except (DecodingError, ValueError):
        return None


def _find_call_that_emitted_event(
    name: str, record: Any, transaction: Mapping[str, Any], contract: Address, owners: OwnersByNodeKey
) -> DecodedContractCall | UnseenCall | None:
    """Find the call of the contract function `name` that emitted the event `record`.

    A call made by a wallet contract is embedded in the transaction to that wallet. For an enrollment, the wallet's
    address is taken from the invitation.
    """
    call: DecodedContractCall | None = decode_direct_contract_call(name, transaction, contract)
    if (
        call is not None
        or name not in _FUNCTIONS_CALLABLE_BY_CONTRACTS
        or _is_tx_sent_to_contract(transaction, contract)
    ):
        return call
    for call_args in find_calls_embedded_in_calldata(
        load_compiled_contract().functions[name], _get_transaction_calldata(transaction)
    ):
        try:
            call = _DECODED_CALL_FACTORIES_BY_FUNCTION[name](
                from_hex(call_args[0][0]) if name == "enrol" else b"", *call_args
            )
        except ValueError:
            continue
        if call_may_have_caused_event(record, call, owners.__getitem__):
            return call
    return UnseenCall()


def _is_tx_sent_to_contract(transaction: Mapping[str, Any], contract: Address) -> bool:
    to = transaction.get("to")  # Besu before 26.10 omits this field for a deployment.
    return to is not None and from_hex(to) == contract


def _get_transaction_calldata(transaction: Mapping[str, Any]) -> bytes:
    return from_hex(str(transaction.get("input") or transaction.get("data") or "0x"))


_DECODED_CALL_FACTORIES_BY_FUNCTION: dict[str, Callable[..., DecodedContractCall]] = {
    "enrol": lambda sender, invite, signatures, _: EnrolCall(
        sender, Invite(from_hex(invite[0]), *invite[1:]), tuple(signatures)
    ),
    "nameKey": lambda sender, key, _: NameKeyCall(sender, from_hex(key)),
    "finalize": lambda _, round_, excluded, merged, slices, signed: FinalizeCall(
        round_, excluded, merged, tuple(slices), tuple(signed)
    ),
    "execute": lambda _, vote, signatures: ExecuteCall(
        Vote(VoteKind(vote[0]), from_hex(vote[1]), *vote[2:]), tuple(signatures)
    ),
}
"""The functions that build a `DecodedContractCall` from a transaction's sender and decoded arguments, by contract
function name.
"""

MAX_BLOCK_TIMESTAMP_LOOKUPS = 2_000
"""The number of unknown block timestamps above which those of blocks that contain only updates are not fetched.

The limit matters only for nodes that do not include timestamps in logs.
"""


class IncrementalEventReader:
    """An incremental reader of a swarm contract's events, which starts over after a chain reorganization.

    `transaction` is the hash of the deployment transaction, as in `read_swarm_contract_events`.
    """

    def __init__(self, rpc: RpcClient, contract: Address, transaction: bytes = b"") -> None:
        self._rpc, self._contract, self._transaction = rpc, contract, transaction
        self._reset()

    def _reset(self) -> None:
        self.records: PagedList[SwarmContractEvent] = PagedList(is_frozen=True)
        self.beginnings = getattr(self, "beginnings", 0) + 1
        """The number of times that reading has started from the first record. A reorganization invalidates all earlier
        records.
        """
        self._owners = OwnersByNodeKey()
        self._last_block: tuple[str, str] | None = None
        """The number and hash of the block with the last record. The hash commits to all earlier blocks."""
        self._logs_in_last_block = 0
        self._time_lookups = 0

    async def read_up_to(self, last_block: int) -> None:
        """Fetch the contract's new events up to block `last_block`, and append them to `records`."""
        if self._last_block is not None and last_block < int(self._last_block[0], 16):
            self._reset()
        self._time_lookups = 0
        if self._last_block is not None:
            first = int(self._last_block[0], 16)
            end = min(first + FIRST_WINDOW_BLOCKS, last_block)
            logs = await read_logs(self._rpc, self._contract, get_swarm_event_topics(), first, end)
            known = self._logs_in_last_block
            if [*map(_get_log_block_number_and_hash, logs[:known])] == [self._last_block] * known:
                if len(logs) > known:
                    await self._add(logs, known)
                await scan_logs(self._rpc, self._contract, end + 1, last_block, self._add)
                return
            self._reset()
        first = await find_deployment_block(self._rpc, self._contract, last_block, self._transaction)
        await scan_logs(self._rpc, self._contract, first, last_block, self._add)

    async def _add(self, logs: Logs, known: int = 0) -> None:
        """Append the events of some whole blocks, of which the first ones are already `known`."""
        times = await self._block_times(logs[known:])
        self.records.extend(
            await logs_to_event_records(self._rpc, self._contract, logs[known:], times=times, owners=self._owners)
        )
        self._last_block = _get_log_block_number_and_hash(logs[-1])
        self._logs_in_last_block = sum(_get_log_block_number_and_hash(log) == self._last_block for log in logs)

    async def _block_times(self, logs: list[dict[str, Any]]) -> dict[str, int]:
        """Return the timestamps of the logs' blocks, with 0 for those that would take too many requests to fetch."""
        from_logs = block_times_in_logs(logs)
        unknown = {log["blockNumber"] for log in logs} - from_logs.keys()
        self._time_lookups += len(unknown)
        if self._time_lookups > MAX_BLOCK_TIMESTAMP_LOOKUPS:
            (updated,) = get_swarm_event_topics(("Updated",))
            unknown &= {log["blockNumber"] for log in logs if log["topics"][0] != "0x" + updated.hex()}
        fetched = await fetch_block_times(self._rpc, unknown) if unknown else {}
        return dict.fromkeys((log["blockNumber"] for log in logs), 0) | from_logs | fetched


def _get_log_block_number_and_hash(log: dict[str, Any]) -> tuple[str, str]:
    return log["blockNumber"], log["blockHash"]


def block_times_in_logs(logs: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Return the block timestamps that logs include, by hex block number. Only some nodes include them, and a few
    report 0.
    """
    return {
        log["blockNumber"]: int(log["blockTimestamp"], 16)
        for log in logs
        if is_hex_quantity(log.get("blockTimestamp")) and int(log["blockTimestamp"], 16) > 0
    }


_TREASURY_EVENT_CLASSES_BY_NAME: dict[str, Any] = {kind.__name__: kind for kind in get_args(TreasuryEvent)}
"""The record class for each treasury event. A record's fields are the event's arguments, in the same order."""


async def read_treasury_history(
    rpc: RpcClient, treasury: Address, last_block: int, transaction: bytes = b""
) -> tuple[TreasuryEvent, ...]:
    """Return the decoded events of a swarm's treasury (the contract for stakes and rewards) up to a block, in chain
    order.

    `transaction` is the hash of the treasury's deployment transaction, which saves many requests on a long chain.
    """
    compiled = load_compiled_contract("SwarmTreasury")
    names = {compiled.events[name].topic: name for name in _TREASURY_EVENT_CLASSES_BY_NAME}
    first = await find_deployment_block(rpc, treasury, last_block, transaction)
    logs = await read_logs(rpc, treasury, sorted(names), first, last_block)
    named_logs = [(names[from_hex(log["topics"][0])], log) for log in logs]
    return tuple(
        _TREASURY_EVENT_CLASSES_BY_NAME[name](*decode_event_arguments(compiled, name, log).values())
        for name, log in named_logs
    )

"""The JSON-RPC methods of the embedded chain, covering the needs of web3.py, ethers and this library's client."""

import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from itertools import islice
from typing import Any, cast

import trio
from eth_bloom.bloom import BloomFilter

from swarmp2p import timeouts
from swarmp2p.common.caches import evict_oldest
from swarmp2p.control.chain.json_rpc import Json, from_hex, to_hex
from swarmp2p.control.devchain.embedded import evm
from swarmp2p.control.devchain.embedded.blocks import Block, BlockHistory, ChainRequestRefusedError, MinedTransaction
from swarmp2p.control.devchain.embedded.evm import CallRevertedError, EmbeddedChain
from swarmp2p.control.devchain.embedded.lifo_lock import LifoLock
from swarmp2p.control.devchain.embedded.rpc_encoding import (
    EXECUTION_REVERTED,
    INTERNAL_ERROR,
    INVALID_PARAMS,
    INVALID_REQUEST,
    METHOD_NOT_FOUND,
    SERVER_ERROR,
    RpcError,
    format_block,
    format_logs,
    format_receipt,
    format_transaction,
    parse_address,
    parse_block_number,
    parse_eth_call_object,
    parse_fixed_bytes,
    parse_hash,
    parse_hex_data,
    parse_hex_quantity,
)
from swarmp2p.control.devchain.embedded.rpc_encoding import PARSE_ERROR as PARSE_ERROR
from swarmp2p.core.version import VERSION

MAX_LOG_BLOCK_RANGE = 20_000
MAX_LOG_RESULTS = 10_000
BLOCKS_PER_LOG_SCAN_BATCH = 100
"""The number of blocks scanned for logs while holding the chain's lock, which takes about a tenth of a second."""
_MAX_LOG_FILTER_VALUES = 64


def _parse_log_criteria(filter_: Json) -> list[list[bytes]]:
    """Return the addresses that an `eth_getLogs` filter accepts, followed by the accepted values of each topic."""
    if not isinstance(filter_, dict):
        raise RpcError(INVALID_PARAMS, "the log filter must be a JSON object")
    topics = filter_.get("topics") or []
    if not isinstance(topics, list) or len(topics) > 4:
        raise RpcError(INVALID_PARAMS, '"topics" must be a list of at most four entries')
    criteria = [_parse_log_filter_values(filter_.get("address"), parse_address)]
    criteria += [
        _parse_log_filter_values(entry, lambda value: parse_fixed_bytes(value, 32, "topic")) for entry in topics
    ]
    return criteria


def _log_matches(log: dict[str, Json], criteria: list[list[bytes]]) -> bool:
    fields = [log["address"], *log["topics"]]
    return len(criteria) <= len(fields) and all(
        not values or from_hex(field) in values for values, field in zip(criteria, fields, strict=False)
    )


def iter_logs_in_block_batches(chain: EmbeddedChain, filter_: Json) -> Iterator[list[dict[str, Json]]]:
    """Yield the logs that match an `eth_getLogs` filter in order, a few blocks at a time so that other requests can
    run.

    Raises:
        RpcError: If the filter is invalid or matches too many logs.
    """
    criteria = _parse_log_criteria(filter_)
    remaining = chain.blocks.search_blooms(_log_filter_block_range(chain, filter_), partial(_bloom_matches, criteria))
    log_count = 0
    while numbers := [*islice(remaining, BLOCKS_PER_LOG_SCAN_BATCH)]:
        logs = [log for number in numbers for log in _iter_block_logs_matching_filter(chain.blocks, number, criteria)]
        log_count += len(logs)
        if log_count > MAX_LOG_RESULTS:
            raise RpcError(SERVER_ERROR, f"query returned more than {MAX_LOG_RESULTS} results")
        yield logs


def find_logs(chain: EmbeddedChain, filter_: Json) -> list[dict[str, Json]]:
    """Return all logs that match an `eth_getLogs` filter."""
    return [log for logs in iter_logs_in_block_batches(chain, filter_) for log in logs]


def _log_scan_needs_several_batches(filter_: Json, head: int) -> bool:
    """Return whether an `eth_getLogs` filter may cover more blocks than are scanned in one batch."""
    if not isinstance(filter_, dict) or filter_.get("blockHash") is not None:
        return False
    first = parse_block_number(filter_.get("fromBlock"))
    return first is not None and head - first >= BLOCKS_PER_LOG_SCAN_BATCH


def _log_filter_block_range(chain: EmbeddedChain, filter_: dict[str, Json]) -> range:
    if filter_.get("blockHash") is not None:
        number = chain.blocks.block_by_hash(parse_hash(filter_["blockHash"])).number
        return range(number, number + 1)
    return _numbered_block_range(filter_, int(chain.blocks.head.block_number))


def _numbered_block_range(filter_: dict[str, Json], head: int) -> range:
    first, last = parse_block_number(filter_.get("fromBlock")), parse_block_number(filter_.get("toBlock"))
    first = head if first is None else first
    last = head if last is None else min(last, head)
    if last - first >= MAX_LOG_BLOCK_RANGE:
        raise RpcError(SERVER_ERROR, f"query exceeds max block range {MAX_LOG_BLOCK_RANGE}")
    return range(first, last + 1)


def _parse_log_filter_values(value: Json, parse: Callable[[Json], bytes]) -> list[bytes]:
    """Parse a filter field that holds one value or a list. An empty result matches everything."""
    if value is None:
        return []
    values = value if isinstance(value, list) else [value]
    if len(values) > _MAX_LOG_FILTER_VALUES:
        raise RpcError(INVALID_PARAMS, f"a filter field must not list more than {_MAX_LOG_FILTER_VALUES} values")
    return [parse(entry) for entry in values]


def _iter_block_logs_matching_filter(
    blocks: BlockHistory, number: int, criteria: list[list[bytes]]
) -> Iterator[dict[str, Json]]:
    """Yield a block's logs that match `criteria`, which lists the accepted addresses and then the accepted values of
    each topic.
    """
    if _bloom_matches(criteria, blocks.bloom_at(number)):
        for mined in blocks.transactions_at(number):
            yield from (log for log in format_logs(mined) if _log_matches(log, criteria))


def _bloom_matches(criteria: list[list[bytes]], bloom: int) -> bool:
    return all(any(bloom & bits == bits for bits in map(_bloom_bits, values)) for values in criteria if values)


@lru_cache(maxsize=256)
def _bloom_bits(value: bytes) -> int:
    return int(BloomFilter.from_iterable([value]))


_MAX_FEE_HISTORY_BLOCKS = 128


def _fee_history(chain: EmbeddedChain, count: int, newest: int | None, percentiles: list[Json]) -> Json:
    last = chain.blocks.header(newest).block_number
    first = max(0, last - max(1, min(count, _MAX_FEE_HISTORY_BLOCKS)) + 1)
    headers = [chain.blocks.header(number) for number in range(first, last + 1)]
    history: dict[str, Json] = {
        "oldestBlock": hex(first),
        "baseFeePerGas": [hex(header.base_fee_per_gas) for header in headers] + [hex(headers[-1].base_fee_per_gas)],
        "gasUsedRatio": [header.gas_used / header.gas_limit for header in headers],
    }
    if percentiles:
        history["reward"] = [[hex(evm.SUGGESTED_PRIORITY_FEE_WEI)] * len(percentiles) for _ in headers]
    return history


def _get_block(find: Callable[[Any], Block], block_id: object, full: bool) -> Json:
    try:
        return format_block(find(block_id), full=full)
    except ChainRequestRefusedError:
        return None


def _is_unordered(batch: list[Json]) -> bool:
    """Return whether a batch repeats one read method. In any other, a request may rely on those before it."""
    methods = {str(request.get("method")) if isinstance(request, dict) else "" for request in batch}
    return len(methods) == 1 and methods.isdisjoint({"eth_sendRawTransaction", "swarm_faucet"})


def _format_gas_price(base_fee: int) -> str:
    return hex(base_fee + evm.SUGGESTED_PRIORITY_FEE_WEI)


def _parse_int_or_hex_quantity(value: Json) -> int:
    return value if type(value) is int else parse_hex_quantity(value)


def _is_json_true(value: Json) -> bool:
    return value is True


READ_ONLY_RPC_METHOD_HANDLERS: dict[str, tuple[Sequence[Callable[[Json], Any]], Callable[..., Json]]] = {
    "eth_gasPrice": ([], lambda chain: _format_gas_price(chain.blocks.head.base_fee_per_gas)),
    "eth_feeHistory": (
        [_parse_int_or_hex_quantity, parse_block_number, lambda percentiles: percentiles or []],
        _fee_history,
    ),
    "eth_getBalance": ([parse_address, parse_block_number], lambda chain, *of: hex(chain.balance(*of))),
    "eth_getCode": ([parse_address, parse_block_number], lambda chain, *of: to_hex(chain.code(*of))),
    "eth_getStorageAt": (
        [parse_address, parse_hex_quantity, parse_block_number],
        lambda chain, *of: to_hex(chain.storage(*of).to_bytes(32, "big")),
    ),
    "eth_estimateGas": ([parse_eth_call_object], lambda chain, call: hex(chain.estimate_gas(call))),
    "eth_getBlockByNumber": (
        [parse_block_number, _is_json_true],
        lambda chain, *of: _get_block(chain.blocks.block, *of),
    ),
    "eth_getBlockByHash": ([parse_hash, _is_json_true], lambda chain, *of: _get_block(chain.blocks.block_by_hash, *of)),
}
"""The read-only methods, each with its parameter parsers and a handler that takes the chain and the parsed parameters."""

MAX_BATCH_SIZE = 100
MAX_LONG_POLL_SECONDS = 30.0
"""The longest time in seconds for which `swarm_waitForBlock` waits."""
_MAX_CACHE_ENTRIES = 300
"""The size limit of each cache of results and nonces, which serve requests without the EVM."""
_MAX_TOPIC_AND_SENDER_ACTIVITY_ENTRIES = 4096
_RECENT_ENTRIES_PER_SENDER, _MAX_RECENT_ENTRIES = 32, 1024
"""How many of the latest blocks and transactions are served without the chain's lock.

Every member reads every other member's transactions for its local record, and a busy member does so several rounds late.
"""
_LARGE_TRANSACTION_BYTES = 16 * 1024
"""The size of input and logs above which a transaction shrinks those caches, so that few large ones stay in memory."""
_MAX_CONCURRENT_CALLS_PER_BATCH = 16
"""The number of a batch's calls that queue for the chain together. It bounds how long one batch delays other clients."""
MAX_READ_DELAY, MAX_QUEUED_READS = 5.0, 2048
"""The age of the oldest queued read, in seconds, and the number of queued reads from which new ones are refused."""
_SHEDDABLE_METHODS = ("eth_call", "eth_getLogs")

_log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class _QueuedTransaction:
    raw: bytes
    sender: bytes | None
    outcome: bytes | ChainRequestRefusedError | None = None


@dataclass(eq=False, slots=True)
class _PendingRead:
    cache_key: Hashable
    scope: trio.CancelScope
    """The scope in which the read waits for the chain. It is canceled only after `result` has been set."""
    queued_at: float
    result: Json = None


@dataclass(frozen=True, slots=True)
class _RecentBlock:
    """The JSON-RPC results about a block that every member of a swarm requests."""

    summary: dict[str, Json]
    logs: list[dict[str, Json]]


@dataclass(frozen=True)
class _FoundTransaction:
    mined: MinedTransaction

    @cached_property
    def formatted(self) -> dict[str, Json]:
        return format_transaction(self.mined.block, self.mined.transaction, self.mined.index)


class RpcDispatcher:
    """The JSON-RPC request handler of the built-in development chain. The EVM runs in a worker thread, and cached
    results bypass it.

    Transactions have priority: an uncached read first mines all transactions that have arrived. Swarm members
    that submit model updates at the same time therefore do not wait for each other's reads, and there are fewer
    distinct states to read.

    A request may be canceled at any time, but a transaction that has been queued is still mined.
    """

    def __init__(self, chain: EmbeddedChain) -> None:
        self._chain = chain
        self._chain_lock = trio.Lock()
        """The lock that must be held while using the chain."""
        self._read_lock = trio.Lock()
        """The lock that admits one read at a time to the queue for `_chain_lock`, so that senders need not wait for all."""
        self._estimate_lock = LifoLock()
        """The lock that admits one gas estimate at a time to the queue for `_chain_lock`.

        When a round is slow to end, many members estimate the expensive call that ends it. The member whose estimate
        is done must not wait for all the others before it can send the transaction.
        """
        self._head = int(chain.blocks.head.block_number)
        self._new_block = trio.Event()
        self._result_cache: dict[Hashable, Json] = {}
        """The results that remain valid until the next block."""
        self._pending_reads: set[_PendingRead] = set()
        self._queued: list[_QueuedTransaction] = []
        """The transactions that are waiting to be mined."""
        self._recent_transactions: dict[bytes, _FoundTransaction] = {}
        """The most recently mined transactions, by hash."""
        self._recent_blocks: dict[int, _RecentBlock] = {}
        """The most recently mined blocks, by number. They never change, so reading them needs no lock."""
        self._nonces: dict[bytes, int] = {}
        """The next nonce of each recent sender."""
        self._last_activity: dict[bytes, int] = {}
        """The last block with a transaction from each sender, and the last block with a log of each first topic."""
        self._activity_since = self._head
        """The block after which `_last_activity` is complete."""
        self._constant_results: dict[str, Json] = {
            "web3_clientVersion": f"swarmp2p/{VERSION}/embedded",
            "net_version": str(chain.chain_id),
            "net_listening": True,
            "eth_chainId": hex(chain.chain_id),
            "eth_accounts": [],
            "eth_syncing": False,
            "eth_maxPriorityFeePerGas": hex(evm.SUGGESTED_PRIORITY_FEE_WEI),
        }
        """The results that never change, by method."""
        self._methods: dict[str, Callable[..., Awaitable[Json]]] = {
            "eth_blockNumber": self._block_number,
            "eth_getTransactionCount": self._transaction_count,
            "eth_call": self._call,
            "eth_sendRawTransaction": self._send,
            "eth_getTransactionByHash": self._transaction,
            "eth_getTransactionReceipt": self._receipt,
            "eth_getLogs": self._logs,
            "swarm_faucet": self._faucet,
        }

    def retry_after(self, request: Json) -> float:
        """Return the seconds after which the client should send a request again, or 0 if it can be queued now.

        Transactions and long polls are never refused, because they end the round that the other clients wait for.
        """
        first = request[0] if isinstance(request, list) and request else request
        if not (self._pending_reads and isinstance(first, dict) and first.get("method") in _SHEDDABLE_METHODS):
            return 0.0
        delay = trio.current_time() - min(read.queued_at for read in self._pending_reads)
        is_full = len(self._pending_reads) >= MAX_QUEUED_READS or delay > timeouts.scale_for_load(MAX_READ_DELAY)
        return max(delay, MAX_READ_DELAY) if is_full else 0.0

    async def dispatch(self, request: Json) -> Json:
        """Return the response to a parsed JSON-RPC request or batch, or `None` if it consists only of notifications."""
        if not isinstance(request, list):
            return await self._dispatch_one(request)
        if not 1 <= len(request) <= MAX_BATCH_SIZE:
            return _error_response(
                None, RpcError(INVALID_REQUEST, f"a batch must contain 1 to {MAX_BATCH_SIZE} requests")
            )
        return [response for response in await self._dispatch_batch(request) if response is not None] or None

    async def _dispatch_batch(self, batch: list[Json]) -> list[Json]:
        """Queue independent requests together, so that their batch does not time out on a busy chain."""
        responses: list[Json] = [None] * len(batch)
        remaining = enumerate(batch)

        async def dispatch_remaining() -> None:
            for index, request in remaining:
                responses[index] = await self._dispatch_one(request)

        async with trio.open_nursery() as nursery:
            for _ in range(min(len(batch), _MAX_CONCURRENT_CALLS_PER_BATCH) if _is_unordered(batch) else 1):
                nursery.start_soon(dispatch_remaining)
        return responses

    async def _dispatch_one(self, request: Json) -> Json:
        if not isinstance(request, dict) or not isinstance(request.get("method"), str):
            return _error_response(None, RpcError(INVALID_REQUEST, "not a JSON-RPC request"))
        id_ = request.get("id")
        if id_ is not None and (isinstance(id_, bool) or not isinstance(id_, int | str | float)):
            return _error_response(None, RpcError(INVALID_REQUEST, 'the request "id" must be a number or a string'))
        try:
            result = await self._run_method(request["method"], request.get("params", []))
        except RpcError as error:
            return _error_response(id_, error)
        except Exception:
            # One request must not stop the chain for everyone, so the bug is only logged.
            _log.exception("The JSON-RPC method %s failed", request["method"][:80])
            return _error_response(id_, RpcError(INTERNAL_ERROR, "internal error; see the chain's log"))
        return None if "id" not in request else {"jsonrpc": "2.0", "id": id_, "result": result}

    async def _run_method(self, method: str, params: Json) -> Json:
        if not isinstance(params, list):
            raise RpcError(INVALID_PARAMS, '"params" must be a list')
        if method in self._constant_results:
            return self._constant_results[method]
        padded_params = [*params, None, None, None]
        if method == "swarm_waitForBlock":
            return await self._wait_for_block(*padded_params[:3])
        if (result := self._read_recent_blocks(method, padded_params)) is not None:
            return result
        if method in self._methods:
            return await self._methods[method](*padded_params[:2])
        if method not in READ_ONLY_RPC_METHOD_HANDLERS:
            raise RpcError(METHOD_NOT_FOUND, f"the method {method[:80]} does not exist/is not available")
        parsers, handler = READ_ONLY_RPC_METHOD_HANDLERS[method]
        parsed_params = [parse(value) for parse, value in zip(parsers, padded_params, strict=False)]
        function = partial(handler, self._chain, *parsed_params)
        if method != "eth_estimateGas":
            return await self._run_locked(function)
        async with self._estimate_lock.hold(), self._lock_latest_state():
            return await _run_in_thread(function)

    @asynccontextmanager
    async def _lock_latest_state(self) -> AsyncIterator[None]:
        """Hold the chain's lock, and mine the queued transactions first."""
        async with self._chain_lock:
            await self._mine_queued()
            yield

    def _read_recent_blocks(self, method: str, params: list[Json]) -> Json:
        """Return a request's result if `_recent_blocks` is enough to answer it, or else `None`."""
        recent = self._recent_blocks
        if method == "eth_gasPrice" and self._head in recent:
            return _format_gas_price(parse_hex_quantity(recent[self._head].summary["baseFeePerGas"]))
        if method == "eth_getBlockByNumber" and not _is_json_true(params[1]):
            number = parse_block_number(params[0])
            block = recent.get(self._head if number is None else number)
            return None if block is None else block.summary
        if method == "eth_getLogs":
            criteria = _parse_log_criteria(params[0])
            if params[0].get("blockHash") is not None:
                return None
            numbers = _numbered_block_range(params[0], self._head)
            if all(number in recent for number in numbers):
                logs = [log for number in numbers for log in recent[number].logs]
                if len(logs) <= MAX_LOG_RESULTS:
                    return [log for log in logs if _log_matches(log, criteria)]
        return None

    def _add_to_recent(self, mined: MinedTransaction) -> None:
        block, transaction = mined.block, mined.transaction
        if block.number not in self._recent_blocks:
            self._recent_blocks[block.number] = _RecentBlock(format_block(block, full=False), [])
        self._recent_blocks[block.number].logs.extend(format_logs(mined))
        self._recent_transactions[bytes(transaction.hash)] = _FoundTransaction(mined)
        self._nonces[bytes(transaction.sender)] = transaction.nonce + 1
        evict_oldest(self._nonces, _MAX_CACHE_ENTRIES)
        size = len(transaction.data) + sum(256 + len(log.data) for log in mined.receipt.logs)
        senders = 1 if size > _LARGE_TRANSACTION_BYTES else len(self._nonces)
        for cache in (self._recent_blocks, self._recent_transactions):
            evict_oldest(cache, min(_RECENT_ENTRIES_PER_SENDER * senders, _MAX_RECENT_ENTRIES))

    async def _run_locked[ResultT](self, function: Callable[[], ResultT], cache_key: Hashable = None) -> ResultT:
        """Run a function on the chain in a worker thread, holding the lock.

        With a `cache_key`, the result is cached until the next block. All peers send the same request after each block,
        mostly while its result is still being computed. Those that are waiting receive the result at once, because the
        next block would often invalidate it before their turn.
        """
        if cache_key in self._result_cache:
            return cast(ResultT, self._result_cache[cache_key])
        read = _PendingRead(cache_key, trio.CancelScope(), trio.current_time())
        self._pending_reads.add(read)
        try:
            with read.scope:
                async with self._read_lock, self._lock_latest_state():
                    read.result = await _run_in_thread(function)
                    if cache_key is not None:
                        self._share_result(cache_key, read.result)
        finally:
            self._pending_reads.remove(read)
        return cast(ResultT, read.result)

    def _share_result(self, cache_key: Hashable, result: Json) -> None:
        """Cache a result, and hand it to all equal reads that are waiting for the lock."""
        if len(self._result_cache) < _MAX_CACHE_ENTRIES:
            self._result_cache[cache_key] = result
        for read in self._pending_reads:
            if read.cache_key == cache_key:
                read.result = result
                read.scope.cancel()

    async def _block_number(self, *_: Json) -> Json:
        return hex(self._head)

    async def _wait_for_block(self, number: Json, seconds: Json, block_filter: Json) -> Json:
        """Return the latest block number once it exceeds `number`, or after `seconds`.

        The optional `block_filter` is an object with the keys "seconds", "topics" and "from". Until its "seconds" have
        passed, a block counts only if it has a log whose first topic is in "topics", or a transaction sent by an
        account in "from". After that, any new block counts.
        """
        seen = parse_hex_quantity(number) if isinstance(number, str) else number
        if isinstance(seen, bool) or not isinstance(seen, int):
            raise RpcError(INVALID_PARAMS, "the first parameter must be a block number")
        if (
            isinstance(seconds, bool)
            or not isinstance(seconds, int | float)
            or not 0 <= seconds <= MAX_LONG_POLL_SECONDS
        ):
            raise RpcError(
                INVALID_PARAMS, f"the second parameter must be a timeout of 0 to {MAX_LONG_POLL_SECONDS:.0f} seconds"
            )
        with trio.move_on_after(seconds):
            if block_filter is not None:
                await self._wait_for_activity(seen, block_filter)
            while self._head <= seen:
                await self._new_block.wait()
        return hex(self._head)

    async def _wait_for_activity(self, seen: int, block_filter: Json) -> None:
        seconds = block_filter.get("seconds") if isinstance(block_filter, dict) else None
        if not isinstance(seconds, int | float) or not seconds >= 0:
            raise RpcError(
                INVALID_PARAMS,
                'the third parameter must be an object with a non-negative "seconds" and optional "topics" and "from"',
            )
        keys = [
            *_parse_log_filter_values(block_filter.get("topics"), parse_hash),
            *_parse_log_filter_values(block_filter.get("from"), parse_address),
        ]
        with trio.move_on_after(min(seconds, MAX_LONG_POLL_SECONDS)):
            while max([self._activity_since, *(self._last_activity.get(key, 0) for key in keys)]) <= seen:
                await self._new_block.wait()

    async def _transaction_count(self, account: Json, block: Json) -> Json:
        address, number = parse_address(account), parse_block_number(block)
        if number is None and address in self._nonces and all(address != sent.sender for sent in self._queued):
            # Respond immediately, so that this sender's transaction gets into the next block.
            return hex(self._nonces[address])
        return hex(await self._run_locked(lambda: self._chain.nonce(address, number)))

    async def _call(self, call_object: Json, block: Json) -> Json:
        call, number, pending = parse_eth_call_object(call_object), parse_block_number(block), block == "pending"
        if number == self._head and call in self._result_cache:
            return self._result_cache[call]
        latest = number is None and not pending
        return await self._run_locked(
            lambda: to_hex(self._chain.call(call, number, pending=pending)), call if latest else None
        )

    async def _find_transaction(self, transaction: Json) -> _FoundTransaction | None:
        hash_ = parse_hash(transaction)
        if hash_ in self._recent_transactions:
            return self._recent_transactions[hash_]
        mined = await self._run_locked(lambda: self._chain.blocks.find_transaction(hash_))
        return None if mined is None else _FoundTransaction(mined)

    async def _transaction(self, transaction: Json, _: Json) -> Json:
        found = await self._find_transaction(transaction)
        return None if found is None else found.formatted

    async def _receipt(self, transaction: Json, _: Json) -> Json:
        found = await self._find_transaction(transaction)
        return None if found is None else format_receipt(found.mined)

    async def _logs(self, filter_: Json, _: Json) -> Json:
        if not _log_scan_needs_several_batches(filter_, self._head):
            return await self._run_locked(lambda: find_logs(self._chain, filter_), json.dumps(filter_, sort_keys=True))
        chunks = iter_logs_in_block_batches(self._chain, filter_)
        all_logs: list[Json] = []
        while (logs := await self._run_locked(lambda: next(chunks, None))) is not None:
            all_logs += logs
        return all_logs

    # Mining

    async def _send(self, transaction: Json, _: Json) -> Json:
        """Mine a raw transaction. Transactions that arrive while the chain is busy share one block."""
        raw = parse_hex_data(transaction, "transaction")
        queued = _QueuedTransaction(raw, self._chain.recover_sender(raw))
        self._queued.append(queued)
        with trio.CancelScope(shield=True):
            async with self._chain_lock:
                await self._mine_queued()
        if isinstance(queued.outcome, bytes):
            return to_hex(queued.outcome)
        raise RpcError(SERVER_ERROR, str(queued.outcome or "the transaction could not be mined; see the chain's log"))

    async def _faucet(self, account: Json, _: Json) -> Json:
        """Top up an account with test currency, and return the transaction hash, or `None` if the account has enough."""
        address = parse_address(account)
        async with self._chain_lock:
            hash_ = await self._mine(lambda: self._chain.fund(address))
        return None if hash_ is None else to_hex(hash_)

    async def _mine_queued(self) -> None:
        """Mine the queued transactions. The caller must hold the lock, and errors are reported only to the senders."""
        if not (batch := list(self._queued)):
            return
        try:
            with trio.CancelScope(shield=True):  # The batch includes other clients' transactions.
                outcomes = await self._mine(lambda: self._chain.send([queued.raw for queued in batch]))
            for queued, outcome in zip(batch, outcomes, strict=True):
                queued.outcome = outcome
        except Exception:
            _log.exception("Could not mine the queued transactions")
        finally:
            del self._queued[: len(batch)]

    async def _mine[ResultT](self, function: Callable[[], ResultT]) -> ResultT:
        """Run a function that may produce a block, then update the caches and wake waiters. The caller must hold the
        lock.
        """
        result, newly_mined, head = await _run_in_thread(
            lambda: (function(), self._chain.pop_newly_mined(), int(self._chain.blocks.head.block_number))
        )
        if head > self._head:
            if len(self._last_activity) >= _MAX_TOPIC_AND_SENDER_ACTIVITY_ENTRIES:
                self._last_activity, self._activity_since = {}, self._head
            for mined in newly_mined:
                self._add_to_recent(mined)
                topics = [log.topics[0].to_bytes(32, "big") for log in mined.receipt.logs if log.topics]
                self._last_activity |= dict.fromkeys([bytes(mined.transaction.sender), *topics], head)
            self._head = head
            self._result_cache.clear()
            self._new_block.set()
            self._new_block = trio.Event()
        return result


async def _run_in_thread[ResultT](function: Callable[[], ResultT]) -> ResultT:
    """Run a function in a thread, waiting for it even if canceled, and convert chain errors to `RpcError`."""
    try:
        return await trio.to_thread.run_sync(function)
    except CallRevertedError as error:
        raise RpcError(EXECUTION_REVERTED, str(error), to_hex(error.data)) from None
    except ChainRequestRefusedError as error:
        raise RpcError(SERVER_ERROR, str(error)) from None


def _error_response(id_: Json, error: RpcError) -> Json:
    return {"jsonrpc": "2.0", "id": id_, "error": error.to_json()}

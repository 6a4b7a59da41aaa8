"""Queries to members' RPC proxies, none of which is trusted alone."""

import json
import logging
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeAlias

import trio

from swarmp2p import timeouts
from swarmp2p.common.urls import redact_url
from swarmp2p.control.chain.endpoint import (
    RpcEndpoint,
    build_json_rpc_request,
)
from swarmp2p.control.chain.failover import (
    INITIAL_LAGGING_NODE_RETRY_DELAY,
    MAX_ATTEMPTS_PER_NODE,
    MAX_LAGGING_NODE_RETRY_DELAY,
    NODE_HEIGHT_PROBE_TIMEOUT,
    all_nodes_unreachable_error,
)
from swarmp2p.control.chain.json_rpc import (
    Json,
    NoResponseError,
    RetryLaterError,
    is_hex_quantity,
    is_node_out_of_sync_error,
)
from swarmp2p.core.errors import ChainUnreachable

_log = logging.getLogger(__name__)

WAIT_FOR_BLOCK_METHOD = "swarm_waitForBlock"
_METHODS_RETURNING_BLOCK_NUMBER = ("eth_blockNumber", WAIT_FOR_BLOCK_METHOD)
"""The methods that return a block number, for which honest members may give different results."""
_GAS_AND_FEE_ESTIMATE_METHODS = ("eth_estimateGas", "eth_gasPrice", "eth_maxPriorityFeePerGas")
"""The methods that return a node's estimate. If the results differ, the median is used."""
_METHODS_SENT_TO_ALL_NODES = ("eth_sendRawTransaction", "swarm_faucet")
"""The methods that are sent to all members. One performs the action, and the others may report that it is already done."""
_FIELDS_NODES_MUST_AGREE_ON = frozenset(
    {
        "id", "result", "error", "message", "data", "number", "hash", "timestamp", "baseFeePerGas", "transactions",
        "from", "to", "nonce", "input", "value", "status", "gasUsed", "contractAddress", "logs", "address", "topics",
        "blockNumber", "blockHash", "transactionHash", "logIndex",
    }
)  # fmt: skip
"""The response fields that this package reads and compares. Node implementations differ in the other fields."""
_HEDGED_REQUEST_DELAY_SECONDS = 1.0
"""Seconds without a response after which an additional node is queried."""


QuorumResponseResolver: TypeAlias = Callable[[list[Json], bool], Json | None]
"""A function that derives a result from the responses so far, or returns `None` if it needs more.

Its second argument tells whether no further responses are expected soon.
"""


@dataclass
class _QuorumQuery:
    """A request or batch that is sent to several nodes, together with their responses."""

    body: Json
    timeout: float | None
    usable: Callable[[Json], bool] | None = None
    unpinned_body: Json = None
    """The original request, if it has been pinned to a specific block. Not all nodes may have that block."""
    responses: dict[RpcEndpoint, Json] = field(default_factory=dict)
    problems: dict[RpcEndpoint, NoResponseError] = field(default_factory=dict)
    slow_nodes: set[RpcEndpoint] = field(default_factory=set)
    """The nodes that did not respond within the hedge delay."""

    async def run(
        self, nodes: Sequence[RpcEndpoint], initial_count: int, max_responses: int, resolve: QuorumResponseResolver
    ) -> Json | None:
        """Query nodes until `resolve` returns a result, and return that result or `None`.

        The first `initial_count` nodes are queried at once. Further nodes are added when nodes fail, are slow or
        disagree, until there are `max_responses` responses.
        """
        unqueried, start_count = list(nodes), initial_count
        waiting: set[RpcEndpoint] = set()
        send, receive = trio.open_memory_channel[tuple[RpcEndpoint, Json | NoResponseError]](len(nodes))

        async def query_node(node: RpcEndpoint) -> None:
            try:
                send.send_nowait((node, self._reject_if_behind(await node.query(self.body, self.timeout, self.usable))))
            except NoResponseError as error:
                send.send_nowait((node, error))

        async with trio.open_nursery() as nursery:
            while True:
                for node in unqueried[:start_count]:
                    nursery.start_soon(query_node, node)
                waiting, unqueried, start_count = waiting | set(unqueried[:start_count]), unqueried[start_count:], 1
                hedge_scope = trio.CancelScope()
                if waiting and (self.responses or not request_method_is_one_of(self.body, WAIT_FOR_BLOCK_METHOD)):
                    hedge_scope.deadline = trio.current_time() + timeouts.adapt(_HEDGED_REQUEST_DELAY_SECONDS)
                if waiting:
                    with hedge_scope:
                        node, response = await receive.receive()
                        waiting.remove(node)
                        if isinstance(response, NoResponseError):
                            self.problems[node] = response
                            continue
                        self.responses[node] = response
                        start_count = 0 if waiting else 1
                if hedge_scope.cancelled_caught and not request_method_is_one_of(self.body, WAIT_FOR_BLOCK_METHOD):
                    self.slow_nodes |= waiting
                resolved = resolve(
                    list(self.responses.values()), not unqueried and (not waiting or hedge_scope.cancelled_caught)
                )
                if resolved is not None or not (waiting or unqueried) or len(self.responses) == max_responses:
                    nursery.cancel_scope.cancel()
                    return resolved

    def _reject_if_behind(self, response: Json) -> Json:
        if isinstance(response, list):
            return response
        error = response.get("error")
        if self.unpinned_body is not None and is_node_out_of_sync_error(self.unpinned_body, error):
            raise RetryLaterError("the node does not have the requested block yet")
        return response


class QuorumNodeGroup:
    """An alternative to `FailoverNodeGroup` that queries the JSON-RPC proxies of several swarm members, and accepts a
    response only if `quorum` of them agree.
    """

    def __init__(self, nodes: Sequence[RpcEndpoint], quorum: int) -> None:
        self._nodes = list(nodes)
        """The nodes in query order. Those that failed, were slow or disagreed come last."""
        self._quorum = min(quorum, len(nodes))
        self._height = 0
        """The highest block number that a quorum has reported."""
        self._reported_dissenters: set[RpcEndpoint] = set()

    async def ask(self, body: Json, timeout: float | None = None, usable: Callable[[Json], bool] | None = None) -> Json:
        """Return the response to a request or a batch on which a quorum agrees. The errors are those of
        `FailoverNodeGroup.ask`.
        """
        deadline = trio.current_time() + timeouts.adapt(timeouts.NODE_ANSWER) + (timeout or 0.0)
        failures, delay = 0, INITIAL_LAGGING_NODE_RETRY_DELAY
        while True:
            query = _QuorumQuery(body, timeout, usable)
            response = await self._resolve(query)
            self._nodes.sort(key=lambda node: node in query.problems or node in query.slow_nodes)
            if response is not None:
                return response
            problems = {node.url: problem for node, problem in query.problems.items()}
            retryable_nodes = [node for node, problem in query.problems.items() if isinstance(problem, RetryLaterError)]
            if len(self._nodes) - len(problems) + len(retryable_nodes) < self._quorum:
                failures += 1
            now = trio.current_time()
            if failures == MAX_ATTEMPTS_PER_NODE or now > deadline + timeouts.adapt(timeouts.BUSY_NODE) * bool(
                retryable_nodes
            ):
                raise all_nodes_unreachable_error(problems) if problems else self._no_quorum_error()
            await trio.sleep(max([delay, *(node.backoff_until - now for node in retryable_nodes)]))
            if retryable_nodes and isinstance(body, list):
                raise RetryLaterError
            delay = min(MAX_LAGGING_NODE_RETRY_DELAY, 2 * delay)

    async def _resolve(self, query: _QuorumQuery) -> Json | None:
        """Send a query to several RPC nodes, and combine their responses in the way that suits its JSON-RPC method.

        If nodes disagree about the latest block, the query is repeated at a block that a quorum has.
        """
        body, node_count = query.body, len(self._nodes)
        if request_method_is_one_of(body, *_METHODS_RETURNING_BLOCK_NUMBER):
            return await self._resolve_block_number(query)
        if request_method_is_one_of(body, *_METHODS_SENT_TO_ALL_NODES):
            return await query.run(self._nodes, node_count, node_count, self._resolve_broadcast)
        if _request_uses_block_tag(body, "latest", "pending"):
            response = await query.run(self._nodes, self._quorum, self._quorum, self._resolve_identical)
            if response is not None or len(query.responses) < self._quorum:
                return response
            height_query = replace(query, body=build_json_rpc_request("eth_blockNumber", ()), usable=None, responses={})
            if await self._resolve_block_number(height_query) is None:
                return None
            query = replace(query, body=_pin_request_to_block(body, self._height), unpinned_body=body, responses={})
        resolver = (
            self._resolve_median
            if request_method_is_one_of(body, *_GAS_AND_FEE_ESTIMATE_METHODS)
            else self._resolve_identical
        )
        response = await query.run(self._nodes, self._quorum, node_count, resolver)
        if response is not None and resolver == self._resolve_identical:
            await self._demote_dissenters(query, response)
        return response

    async def _resolve_block_number(self, query: _QuorumQuery) -> Json | None:
        """Return the highest block that a quorum has. The number decreases only if no responding node has the previous
        block.
        """
        some_node_ahead = False

        def resolve(responses: list[Json], complete: bool) -> Json | None:
            nonlocal some_node_ahead
            heights = sorted(
                (int(response["result"], 16) for response in responses if is_hex_quantity(response.get("result"))),
                reverse=True,
            )
            if len(heights) < self._quorum:
                # The responses are errors, which most nodes return for a long poll.
                return self._resolve_identical(responses, complete)
            number = heights[self._quorum - 1]
            some_node_ahead = heights[0] > number
            if (some_node_ahead and not complete) or number < self._height <= heights[0]:
                return None
            self._height = number
            return {"result": hex(number)}

        response = await query.run(self._nodes, self._quorum, len(self._nodes), resolve)
        if (
            some_node_ahead
            and request_method_is_one_of(query.body, WAIT_FOR_BLOCK_METHOD)
            and self._height <= query.body["params"][0]
        ):
            # Otherwise a caller that waits for the next block would retry immediately.
            await trio.sleep(MAX_LAGGING_NODE_RETRY_DELAY)
        return response

    def _resolve_identical(self, responses: list[Json], _: bool) -> Json | None:
        fingerprints = [_response_fingerprint(response) for response in responses]
        return next(
            (
                responses[fingerprints.index(fingerprint)]
                for fingerprint in fingerprints
                if fingerprints.count(fingerprint) >= self._quorum
            ),
            None,
        )

    def _resolve_median(self, responses: list[Json], complete: bool) -> Json | None:
        agreed = self._resolve_identical(responses, complete)
        numbers = [int(response["result"], 16) for response in responses if is_hex_quantity(response.get("result"))]
        if agreed is not None or not complete or len(numbers) < self._quorum:
            return agreed
        return {"result": hex(statistics.median_low(numbers))}

    def _resolve_broadcast(self, responses: list[Json], complete: bool) -> Json | None:
        """Choose the response to a request that was sent to all nodes, once a quorum has responded and at least one
        honest node has therefore received it. A success is preferred to an error.
        """
        if len(responses) < self._quorum:
            return None
        success = next((response for response in responses if response.get("error") is None), None)
        return success or self._resolve_identical(responses, complete) or (responses[0] if complete else None)

    async def _demote_dissenters(self, query: _QuorumQuery, agreed: Json) -> None:
        """Move the RPC nodes whose response differed from the quorum's to the end of the query order, and warn about
        those that still disagree although they have the same blocks.
        """
        for node, response in query.responses.items():
            if _response_fingerprint(response) == _response_fingerprint(agreed) or node in self._reported_dissenters:
                continue
            self._nodes.remove(node)
            self._nodes.append(node)
            try:
                lags = await node.block_number(timeouts.adapt(NODE_HEIGHT_PROBE_TIMEOUT)) < self._height
                second_response = await node.query(query.body, timeouts.adapt(NODE_HEIGHT_PROBE_TIMEOUT))
            except NoResponseError:
                continue
            has_result = isinstance(second_response, list) or second_response.get("result") is not None
            if has_result and not lags and _response_fingerprint(second_response) != _response_fingerprint(agreed):
                self._reported_dissenters.add(node)
                _log.warning(
                    "The RPC proxy %s returned blockchain data that contradicts %d other proxies, so that proxy "
                    "will be queried last from now on",
                    redact_url(node.url),
                    self._quorum,
                )

    def _no_quorum_error(self) -> ChainUnreachable:
        urls = ", ".join(redact_url(node.url) for node in self._nodes)
        return ChainUnreachable(
            f"Could not verify the blockchain data: {self._quorum} RPC proxies (members or relays that forward "
            f"blockchain requests) must return the same response, but too few did. Proxies tried: {urls}.",
            "Add a blockchain node or more proxies to `rpc` under [chain] in swarm.toml or to SWARMP2P_RPC.",
        )

    # The methods of `FailoverNodeGroup` that switch between individually trusted nodes

    def pass_over(self) -> None:
        """Do nothing. There is no need to switch to another RPC node, because several nodes confirm every response."""

    async def fail_back(self) -> None:
        """Do nothing. Unlike a failover group, this group has no preferred RPC node to return to."""

    async def move_to_highest(self) -> bool:
        """Return `False` without switching to the RPC node with the highest block, because all nodes are queried anyway."""
        return False


def request_method_is_one_of(body: Json, *methods: str) -> bool:
    return isinstance(body, dict) and body["method"] in methods


def _request_uses_block_tag(body: Json, *blocks: str) -> bool:
    """Return whether a request or batch has one of the block tags in `blocks` as a parameter."""
    return any(block in item["params"] for item in (body if isinstance(body, list) else [body]) for block in blocks)


def _pin_request_to_block(body: Json, number: int) -> Json:
    """Return a copy of a request or batch with the block tags "latest" and "pending" replaced by `number`."""
    if isinstance(body, list):
        return [_pin_request_to_block(item, number) for item in body]
    params = [hex(number) if item in ("latest", "pending") else item for item in body["params"]]
    return {**body, "params": params}


def _response_fingerprint(response: Json) -> str:
    """Return a canonical string of the response fields on which nodes must agree."""
    return json.dumps(_keep_fields_nodes_must_agree_on(response), sort_keys=True).lower()


def _keep_fields_nodes_must_agree_on(response: Json) -> Json:
    if isinstance(response, list):
        return [_keep_fields_nodes_must_agree_on(item) for item in response]
    if not isinstance(response, dict):
        return response
    fields = {
        name: _keep_fields_nodes_must_agree_on(value)
        for name, value in response.items()
        if name in _FIELDS_NODES_MUST_AGREE_ON and value is not None
    }
    if "data" in fields:
        fields.pop("message", None)  # Each node implementation words the message differently.
    return fields

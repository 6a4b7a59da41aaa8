"""A JSON-RPC client for several nodes of one chain.

The client fails over between trusted nodes, cross-checks the responses of members' RPC proxies, and raises errors with
hints.
"""

import contextlib
import json
import logging
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias

import httpx
import trio

from swarmp2p import timeouts
from swarmp2p.common.deprecation import warn_deprecated
from swarmp2p.common.http_client import ProxyAwareTransport
from swarmp2p.common.http_proxies import proxy_failure_hint
from swarmp2p.common.identity import Key
from swarmp2p.common.urls import redact_secrets, redact_url
from swarmp2p.control.chain.endpoint import (
    TLS_CLIENT_AUTH_REQUIRED_MESSAGE,
    MedianNodeTimeClock,
    MemberRpcProxyTransport,
    RpcEndpoint,
    RpcProxyClientCredentials,
    SkewCorrectedClock,
    build_json_rpc_request,
)
from swarmp2p.control.chain.json_rpc import (
    ChainMismatchError,
    Json,
    JsonRpcResponseError,
    NodeBusyError,
    NoResponseError,
    RetryLaterError,
    is_hex_quantity,
    is_node_out_of_sync_error,
    unwrap_json_rpc_result,
)
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmError, WrongChain
from swarmp2p.dataplane.relay.rpc_proxy import MEMBERS_ONLY_ERROR_TEXT, ForwardRpcRequestFunction, error_response

FAILBACK_TO_PREFERRED_NODE_SECONDS = 60.0
"""Seconds after which a preferred node that has failed is tried again."""
_NODE_HEIGHT_PROBE_TIMEOUT = 2.0
"""Seconds that nodes get to report their latest block when choosing between them."""
_MAX_ATTEMPTS_PER_NODE = 2
"""The number of attempts at an unresponsive node before `ChainUnreachable` is raised. Callers decide on further retries."""
_RETRY_DELAY = 0.2
_INITIAL_LAGGING_NODE_RETRY_DELAY, _MAX_LAGGING_NODE_RETRY_DELAY = 0.1, 1.0
"""The initial and maximum delay in seconds before asking a node again for data that it does not have yet."""
_WHERE_TO_SET_RPC_URL_TEXT = (
    "`rpc` under [chain] in swarm.toml, or the SWARMP2P_RPC environment variable, which takes precedence"
)
_HINTS_BY_ERROR_TEXT = {
    "CERTIFICATE_VERIFY_FAILED": "If your organization uses its own certificate authority, set SSL_CERT_FILE to "
    "a file that contains its CA certificate.",
    TLS_CLIENT_AUTH_REQUIRED_MESSAGE: "Specify the peer's home directory with --home, or create a key with "
    "`swarmp2p key new`.",
    MEMBERS_ONLY_ERROR_TEXT: "Specify a member's home directory with --home, or join the swarm with `swarmp2p "
    "join --invitation`.",
}
"""The hints for known error messages from nodes and from the connections to them."""
_SLOW_NODE_WARNING_SECONDS = 1.0
"""Seconds of waiting for a node after which a warning is logged."""

_log = logging.getLogger(__name__)


class FailoverNodeGroup:
    """A group of nodes in order of preference. Requests stay with one node until it fails or is busy."""

    def __init__(self, nodes: Sequence[RpcEndpoint]) -> None:
        self._nodes = nodes
        self._current = 0
        self._failback_at = 0.0
        self._warned = False

    async def ask(self, body: Json, timeout: float | None = None, usable: Callable[[Json], bool] | None = None) -> Json:
        """Return the first usable response to a JSON-RPC request or batch.

        Raises:
            ChainUnreachable: If no node responds.
            WrongChain: If all nodes serve another chain.
            RetryLaterError: If a batch had to wait for a node. The node is available again, and the caller should
                retry, possibly with a smaller batch.
        """
        problems: dict[str, NoResponseError] = {}
        failures, not_before = [0] * len(self._nodes), [-math.inf] * len(self._nodes)
        waiting_since, delay = math.inf, _INITIAL_LAGGING_NODE_RETRY_DELAY
        while (index := self._choose_node(failures, not_before)) is not None:
            node, now = self._nodes[index], trio.current_time()
            ready_at = max(node.backoff_until, not_before[index])
            if ready_at > now:
                waiting_since = min(waiting_since, now)
                if ready_at > waiting_since + timeouts.scale_for_latency(timeouts.BUSY_NODE):
                    break
                self._warn_once(node, problems.get(node.url), ready_at - waiting_since)
                await trio.sleep_until(ready_at)
                if isinstance(body, list):
                    raise RetryLaterError
            elif failures[index] and failures[index] == max(failures):
                await trio.sleep(_RETRY_DELAY)
            try:
                return await node.query(body, timeout, usable)
            except NoResponseError as error:
                problems[node.url] = error
                if not isinstance(error, RetryLaterError):
                    failures[index] += 1
                elif not isinstance(error, NodeBusyError):
                    not_before[index], delay = (
                        trio.current_time() + delay,
                        min(_MAX_LAGGING_NODE_RETRY_DELAY, 2 * delay),
                    )
                # Another task may already have switched away from this node.
                if self._current == index:
                    self.pass_over()
                    self._failback_at = trio.current_time() + timeouts.scale_for_latency(
                        FAILBACK_TO_PREFERRED_NODE_SECONDS
                    )
        raise all_nodes_unreachable_error(problems)

    def _choose_node(self, failures: Sequence[int], not_before: Sequence[float]) -> int | None:
        """Return the index of the next node to query, or `None` if all have failed.

        Nodes are ranked by earliest availability, then by fewest failures, then by position counted from the current
        node.
        """
        now, count = trio.current_time(), len(self._nodes)

        def priority(index: int) -> tuple[float, int, int]:
            return (
                max(now, not_before[index], self._nodes[index].backoff_until),
                failures[index],
                (index - self._current) % count,
            )

        return min(
            (index for index in range(count) if failures[index] < _MAX_ATTEMPTS_PER_NODE), key=priority, default=None
        )

    def _warn_once(self, node: RpcEndpoint, error: NoResponseError | None, seconds: float) -> None:
        """Log once why a request is delayed."""
        if seconds >= _SLOW_NODE_WARNING_SECONDS and not self._warned:
            self._warned = True
            reason = redact_secrets(str(error or node.busy_reason), node.url)
            _log.warning(
                "Waiting for the blockchain node %s, which is busy or not ready: %s", redact_url(node.url), reason
            )

    def pass_over(self) -> None:
        """Send further requests to the next RPC node in the list."""
        self._current = (self._current + 1) % len(self._nodes)

    async def move_to_highest(self) -> bool:
        """Switch to the node with the highest block, and return whether that changed the node."""
        numbers = await self._probe_block_numbers() if len(self._nodes) > 1 else {}
        best = max(numbers, key=lambda index: (numbers[index], -index), default=self._current)
        if numbers.get(best, -1) <= numbers.get(self._current, -1):
            return False
        self._current = best
        return True

    async def fail_back(self) -> None:
        """Return to a preferred node once it has caught up."""
        now = trio.current_time()
        if self._current == 0 or now < self._failback_at:
            return
        self._failback_at = now + timeouts.scale_for_latency(FAILBACK_TO_PREFERRED_NODE_SECONDS)
        numbers = await self._probe_block_numbers()
        caught_up = [index for index, number in numbers.items() if number >= numbers.get(self._current, number)]
        self._current = min([self._current, *caught_up])

    async def _probe_block_numbers(self) -> dict[int, int]:
        """Return the latest block number of every node that responds in time, by node index."""
        numbers: dict[int, int] = {}

        async def probe(index: int, node: RpcEndpoint) -> None:
            with contextlib.suppress(NoResponseError):
                numbers[index] = await node.block_number(timeouts.scale_for_latency(_NODE_HEIGHT_PROBE_TIMEOUT))

        with trio.move_on_after(timeouts.scale_for_latency(_NODE_HEIGHT_PROBE_TIMEOUT)):
            async with trio.open_nursery() as nursery:
                for index, node in enumerate(self._nodes):
                    nursery.start_soon(probe, index, node)
        return numbers


def all_nodes_unreachable_error(problems: dict[str, NoResponseError]) -> ChainUnreachable | WrongChain:
    """Build the error, with a hint, for a request that no node served. `problems` holds each node's error by URL.

    The result is a `WrongChain` if all nodes serve another chain, and a `ChainUnreachable` otherwise.
    """
    details = "; ".join(f"{redact_url(url)}: {redact_secrets(str(problem), url)}" for url, problem in problems.items())
    if all(isinstance(problem, ChainMismatchError) for problem in problems.values()):
        return WrongChain(
            f"None of the RPC nodes serves the swarm's blockchain ({details}).",
            f"Set the URL of a node of that blockchain in {_WHERE_TO_SET_RPC_URL_TEXT}.",
        )
    default_hint = f"Check that the node is running and that its URL is correct in {_WHERE_TO_SET_RPC_URL_TEXT}."
    # The URLs of members' RPC proxies have this form.
    if all(url.startswith("https://") and url.endswith("/") for url in problems):
        default_hint = (
            "Check that the node is running (`swarmp2p run`, if the URL points to another member) and that its URL "
            f"is correct in {_WHERE_TO_SET_RPC_URL_TEXT}."
        )
    default_hint = next(
        filter(None, (proxy_failure_hint(str(problem), redact_url(url)) for url, problem in problems.items())),
        default_hint,
    )
    hint = next((hint for error_text, hint in _HINTS_BY_ERROR_TEXT.items() if error_text in details), default_hint)
    return ChainUnreachable(f"Cannot reach any blockchain node ({details}).", hint)


_WAIT_FOR_BLOCK_METHOD = "swarm_waitForBlock"
_METHODS_RETURNING_BLOCK_NUMBER = ("eth_blockNumber", _WAIT_FOR_BLOCK_METHOD)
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
                if waiting and (self.responses or not _request_method_is_one_of(self.body, _WAIT_FOR_BLOCK_METHOD)):
                    hedge_scope.deadline = trio.current_time() + timeouts.scale_for_latency(
                        _HEDGED_REQUEST_DELAY_SECONDS
                    )
                if waiting:
                    with hedge_scope:
                        node, response = await receive.receive()
                        waiting.remove(node)
                        if isinstance(response, NoResponseError):
                            self.problems[node] = response
                            continue
                        self.responses[node] = response
                        start_count = 0 if waiting else 1
                if hedge_scope.cancelled_caught and not _request_method_is_one_of(self.body, _WAIT_FOR_BLOCK_METHOD):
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
        deadline = trio.current_time() + timeouts.scale_for_latency(timeouts.NODE_ANSWER) + (timeout or 0.0)
        failures, delay = 0, _INITIAL_LAGGING_NODE_RETRY_DELAY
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
            if failures == _MAX_ATTEMPTS_PER_NODE or now > deadline + timeouts.scale_for_latency(
                timeouts.BUSY_NODE
            ) * bool(retryable_nodes):
                raise all_nodes_unreachable_error(problems) if problems else self._no_quorum_error()
            await trio.sleep(max([delay, *(node.backoff_until - now for node in retryable_nodes)]))
            if retryable_nodes and isinstance(body, list):
                raise RetryLaterError
            delay = min(_MAX_LAGGING_NODE_RETRY_DELAY, 2 * delay)

    async def _resolve(self, query: _QuorumQuery) -> Json | None:
        """Send a query to several RPC nodes, and combine their responses in the way that suits its JSON-RPC method.

        If nodes disagree about the latest block, the query is repeated at a block that a quorum has.
        """
        body, node_count = query.body, len(self._nodes)
        if _request_method_is_one_of(body, *_METHODS_RETURNING_BLOCK_NUMBER):
            return await self._resolve_block_number(query)
        if _request_method_is_one_of(body, *_METHODS_SENT_TO_ALL_NODES):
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
            if _request_method_is_one_of(body, *_GAS_AND_FEE_ESTIMATE_METHODS)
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
            and _request_method_is_one_of(query.body, _WAIT_FOR_BLOCK_METHOD)
            and self._height <= query.body["params"][0]
        ):
            # Otherwise a caller that waits for the next block would retry immediately.
            await trio.sleep(_MAX_LAGGING_NODE_RETRY_DELAY)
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
                lags = await node.block_number(timeouts.scale_for_latency(_NODE_HEIGHT_PROBE_TIMEOUT)) < self._height
                second_response = await node.query(query.body, timeouts.scale_for_latency(_NODE_HEIGHT_PROBE_TIMEOUT))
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


def _request_method_is_one_of(body: Json, *methods: str) -> bool:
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


LONG_POLL_TIMEOUT = 20.0
"""The duration of one `swarm_waitForBlock` request in seconds. The embedded chain accepts up to 30."""
MAX_BATCH_SIZE = 50
"""The maximum number of requests in a batch. Smaller batches are used if a node rejects this size."""


class RpcClient:
    """An asynchronous JSON-RPC client for one chain, with failover between nodes.

    Use it as an async context manager, or call `aclose`. Every request is safe to send twice, because a signed
    transaction takes effect only once.

    Requests raise `ChainUnreachable` if no node responds, `WrongChain` if all nodes serve another chain, and
    `JsonRpcResponseError` if a node responds with an error.

    Args:
        urls: The URLs of the nodes, in order of preference. Requests stay with one node until it fails. While waiting
            for blocks, the client returns to a preferred node that has caught up. A multiaddr that ends in a peer ID
            names the RPC proxy of a member or a relay. If there are only such proxies, their responses are compared
            (see `agree`).
        chain_id: The expected chain ID, if any. Each node is checked before its first use, and a node of another chain
            counts as failed.
        timeout: Seconds to wait for a node's response. Defaults to `timeouts.NODE_ANSWER`.
        poll_interval: Seconds between polls for a new block if the node does not support long polling. The interval
            grows to twice this value while no block arrives. A poll costs the node less than a millisecond, and gossip
            from other members triggers one immediately. A subscription would need a second connection, and polling as
            well, because it can be lost.
        transport: The httpx transport for HTTP and HTTPS URLs.
        key: The key that identifies this client to RPC proxies. Defaults to the key in the peer's data directory.
        invitation: The invitation to present to RPC proxies if the client may not be a member yet.
        agree: The number of proxies that must give the same response, which is one more than may collude. Responses are
            compared only if all URLs are proxies and there are at least `2 * agree - 1`, so that enough honest ones
            remain.
        round_trip: The round-trip time to the nodes in seconds. Inside the client's context, the process's timeouts are
            scaled for it.

    Raises:
        ConfigError: If `urls` is empty or contains an invalid URL.

    Example:
        ```python
        async with RpcClient(["http://127.0.0.1:8545"]) as rpc:
            print(await rpc.block_number())
        ```
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        chain_id: int | None = None,
        timeout: float | None = None,
        poll_interval: float = 0.5,
        transport: httpx.AsyncBaseTransport | None = None,
        key: Key | None = None,
        invitation: Invitation | None = None,
        agree: int = 2,
        round_trip: float = 0.0,
    ) -> None:
        if not urls:
            raise ConfigError(
                "No RPC URL of a blockchain node is configured.",
                'Set rpc = ["http://..."] under [chain] in swarm.toml, or set the SWARMP2P_RPC environment variable.',
            )
        for url in urls:
            if not url.startswith(("http://", "https://", "/")):
                raise ConfigError(
                    f"The RPC URL {redact_url(url)!r} does not start with http:// or https://.",
                    "Specify the full URL, including the scheme.",
                )
        self.urls = tuple(urls)
        self.chain_id = chain_id
        self.blocks_at_once = sys.maxsize
        """The maximum number of blocks per log query. It is lowered whenever a node rejects a range."""
        self.max_gas_price: int | None = None
        """The highest price in wei per gas for transactions sent through this client, or `None` for
        `DEFAULT_MAX_GAS_PRICE`.
        """
        self._timeout = timeouts.scale_for_latency(timeouts.NODE_ANSWER, round_trip) if timeout is None else timeout
        self._round_trip, self._latency_scope = round_trip, contextlib.ExitStack()
        self._poll_interval = poll_interval
        identity, http_transport = RpcProxyClientCredentials(key, invitation), transport or ProxyAwareTransport()
        proxies = [MemberRpcProxyTransport(url, identity) if url.startswith("/") else None for url in urls]
        self._transports = [http_transport, *filter(None, proxies)]
        # With fewer proxies, a quorum could not tolerate one that is down, so they are trusted individually like nodes.
        self._uses_quorum = None not in proxies and len(proxies) >= 2 * agree - 1 > 1
        clocks = [SkewCorrectedClock() for _ in urls] if self._uses_quorum else len(urls) * [SkewCorrectedClock()]
        self._clock = MedianNodeTimeClock(clocks) if self._uses_quorum else clocks[0]
        nodes = [
            RpcEndpoint(proxy or http_transport, proxy.url if proxy else url, chain_id, self._timeout, clock)
            for url, proxy, clock in zip(urls, proxies, clocks, strict=True)
        ]
        self.own_nodes: Sequence[RpcEndpoint] = [
            node for node, proxy in zip(nodes, proxies, strict=True) if proxy is None
        ]
        """The nodes that are reached directly rather than through the RPC proxy of a member or a relay."""
        self.nodes = QuorumNodeGroup(nodes, agree) if self._uses_quorum else FailoverNodeGroup(nodes)
        self._batch_size = MAX_BATCH_SIZE
        self._rejected_batch_size = MAX_BATCH_SIZE + 1
        self._supports_long_poll: bool | None = None
        """Whether the node supports long polling, or `None` if it has not been tried yet."""
        self._poll_requested = trio.Event()

    @classmethod
    def of(cls, manifest: Manifest, **options: Any) -> "RpcClient":
        """Create a client for the chain of a deployed swarm, using the RPC nodes that its configuration (the manifest)
        lists.

        Args:
            manifest: The swarm's manifest.
            **options: Further arguments for `RpcClient`.

        Returns:
            The new client.
        """
        options.setdefault("round_trip", manifest.knobs.round_trip)
        return cls(manifest.rpc, chain_id=manifest.chain_id, agree=manifest.q, **options)

    def now(self) -> float:
        """Return the current Unix time, corrected by the nodes' clocks if the local clock is far off."""
        return self._clock()

    def pass_over(self) -> None:
        """Send further requests to the next RPC node in the list. This method is deprecated: use `nodes.pass_over`."""
        warn_deprecated("RpcClient.pass_over", "Use RpcClient.nodes.pass_over.")
        self.nodes.pass_over()

    async def move_to_highest(self) -> bool:
        """Switch to the node with the highest block, and return whether that changed the node.

        This method is deprecated: use `nodes.move_to_highest`.
        """
        warn_deprecated("RpcClient.move_to_highest", "Use RpcClient.nodes.move_to_highest.")
        return await self.nodes.move_to_highest()

    async def __aenter__(self) -> "RpcClient":
        self._latency_scope.enter_context(timeouts.assume_round_trip_time(self._round_trip))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections."""
        self._latency_scope.close()
        for transport in self._transports:
            await transport.aclose()

    async def call(
        self, method: str, *params: Json, timeout: float | None = None, usable: Callable[[Json], bool] | None = None
    ) -> Json:
        """Send a JSON-RPC request and return its result.

        Args:
            method: The JSON-RPC method.
            *params: The method's parameters.
            timeout: Seconds to wait for a node's response. Defaults to the client's timeout.
            usable: A check of the result. A node whose result fails it is treated as unresponsive.

        Returns:
            The `result` field of the response.

        Raises:
            NodeError: If the node responds with an error.
        """
        return unwrap_json_rpc_result(
            method, await self.nodes.ask(build_json_rpc_request(method, params), timeout, usable)
        )

    async def answer(self, method: str, params: Sequence[Json]) -> dict[str, Json]:
        """Send a JSON-RPC request and return the raw response.

        Args:
            method: The JSON-RPC method.
            params: The method's parameters.

        Returns:
            The response object, which may contain an error instead of a result.
        """
        response: dict[str, Json] = await self.nodes.ask(build_json_rpc_request(method, params))
        return response

    async def number(self, method: str, *params: Json, timeout: float | None = None) -> int:
        """Send a JSON-RPC request whose result is a hex quantity.

        Args:
            method: The JSON-RPC method.
            *params: The method's parameters.
            timeout: Seconds to wait for a node's response. Defaults to the client's timeout.

        Returns:
            The result as an integer.
        """
        return int(await self.call(method, *params, timeout=timeout, usable=is_hex_quantity), 16)

    async def batch(self, requests: Sequence[tuple[str, Sequence[Json]]]) -> list[Json]:
        """Send many requests in batches that are as large as the nodes accept.

        Args:
            requests: Pairs of a JSON-RPC method and its parameters.

        Returns:
            The results in the order of the requests.

        Raises:
            NodeError: For the first request that fails.
        """
        bodies = [build_json_rpc_request(method, params) for method, params in requests]
        results: dict[int, Json] = {}
        while remaining := [body for body in bodies if body["id"] not in results]:
            results |= await self._send_batch(remaining[: self._batch_size])
        return [results[body["id"]] for body in bodies]

    async def _send_batch(self, bodies: list[Json]) -> dict[int, Json]:
        """Send one batch, return the results received by ID, and reduce the batch size if some are missing.

        An error is raised only for a request that was sent alone, because an error within a batch may concern the batch
        itself.
        """
        if len(bodies) == 1:
            return {bodies[0]["id"]: unwrap_json_rpc_result(bodies[0]["method"], await self.nodes.ask(bodies[0]))}
        try:
            responses = await self.nodes.ask(bodies)
        except RetryLaterError:
            self._batch_size = len(bodies) // 2
            return {}
        received = {
            response.get("id"): response["result"]
            for response in responses
            if isinstance(response, dict) and "result" in response
        }
        results = {body["id"]: received[body["id"]] for body in bodies if body["id"] in received}
        if not results:
            self._rejected_batch_size = len(bodies)
        complete = len(results) == len(bodies)
        self._batch_size = min(2 * self._batch_size, self._rejected_batch_size - 1) if complete else len(bodies) // 2
        return results

    # Blocks

    @property
    def long_polls(self) -> bool:
        """Whether the node reports new blocks immediately by long polling. This is assumed until it has been tried."""
        return self._supports_long_poll is not False

    @property
    def is_embedded(self) -> bool:
        """Whether the RPC node is known to be the library's built-in development chain (the embedded chain), which is
        the only one that supports long polling.
        """
        return self._supports_long_poll is True

    async def block_number(self) -> int:
        """Return the number of the latest block."""
        return await self.number("eth_blockNumber")

    async def wait_for_block(self, above: int, timeout: float, *, is_latest: bool = False) -> int:
        """Wait until the latest block number differs from `above`.

        A higher number is returned immediately. A lower number, caused by a reorganization or a lagging node, is
        returned after a short delay.

        Args:
            above: The last known block number.
            timeout: The maximum time to wait, in seconds.
            is_latest: Whether `above` was the latest block a moment ago, so that the first poll can wait.

        Returns:
            The latest block number, or `above` if `look` interrupts the wait.
        """
        started_at = trio.current_time()
        deadline = started_at + timeout
        while True:
            await self.nodes.fail_back()
            remaining = max(0.0, deadline - trio.current_time())
            number = (
                await self._long_poll_for_block(above, min(remaining, LONG_POLL_TIMEOUT)) if self.long_polls else None
            )
            if number is None:
                delay = min(remaining, self._poll_delay(trio.current_time() - started_at))
                if is_latest and await self._sleep_until_poll(delay):
                    return above
                number = await self.block_number()
                if number < above and not is_latest:
                    await self._sleep_until_poll(delay)
                is_latest = True
            if number != above or trio.current_time() >= deadline:
                return number

    def look(self) -> None:
        """Interrupt the delay between polls in `wait_for_block`, so that the chain is checked immediately."""
        self._poll_requested.set()

    async def _sleep_until_poll(self, seconds: float) -> bool:
        """Sleep for `seconds` or until `look` is called, and return whether it was called."""
        with trio.move_on_after(seconds):
            await self._poll_requested.wait()
        interrupted, self._poll_requested = self._poll_requested.is_set(), trio.Event()
        return interrupted

    def _poll_delay(self, waited: float) -> float:
        """Return the delay before the next poll: a quarter of the time waited so far, but between one and two poll
        intervals.
        """
        return min(max(self._poll_interval, waited / 4), 2 * self._poll_interval)

    async def _long_poll_for_block(self, above: int, seconds: float) -> int | None:
        try:
            number = await self.number("swarm_waitForBlock", above, seconds, timeout=seconds + self._timeout)
        except JsonRpcResponseError:
            # Only the embedded chain has this method, and other nodes reject it with different error codes.
            self._supports_long_poll = False
            return None
        self._supports_long_poll = True
        return number

    async def call_at_next_block(
        self, above: int, timeout: float, method: str, *params: Json, only: Json = None
    ) -> Json:
        """Run a request as soon as there is a new block, combining `wait_for_block` and `call` in one round trip.

        Only the library's built-in development chain (the embedded chain) supports this operation.

        Args:
            above: The last known block number.
            timeout: Seconds after which the request runs even without a new block, capped at `LONG_POLL_TIMEOUT`.
            method: The JSON-RPC method.
            *params: The method's parameters.
            only: A filter for the blocks that count (see docs/guides/operations/chains.md). Chains of earlier releases
                ignore it.

        Returns:
            The request's result, or `None` if the node was busy or returned an error. The result is also `None`,
            without any waiting, if the node is not known to be the embedded chain or if the client compares the
            responses of several proxies.
        """
        if not self.is_embedded or self._uses_quorum:
            return None
        await self.nodes.fail_back()
        seconds = min(timeout, LONG_POLL_TIMEOUT)
        bodies = [
            build_json_rpc_request(_WAIT_FOR_BLOCK_METHOD, (above, seconds, only) if only else (above, seconds)),
            build_json_rpc_request(method, params),
        ]
        try:
            responses = await self.nodes.ask(bodies, seconds + self._timeout)
        except RetryLaterError:
            return None
        return next((response.get("result") for response in responses if response.get("id") == bodies[1]["id"]), None)


_PROXY_TIMEOUT_MARGIN = 2.0
"""Seconds by which the proxy times out before its client does, so that the client learns the reason."""
_MAX_PROXIED_LONG_POLL_SECONDS = 30.0


def passing_on(rpc: RpcClient) -> ForwardRpcRequestFunction | None:
    """Return a function that forwards other members' JSON-RPC requests to this client's own nodes.

    Returns `None` if the client only uses other members' proxies, because members that forward to each other would loop
    forever.
    """
    if not rpc.own_nodes:
        return None
    nodes = FailoverNodeGroup(rpc.own_nodes)

    async def forward(body: bytes) -> tuple[int, bytes]:
        request_body = json.loads(body)
        timeout = timeouts.scale_for_latency(timeouts.NODE_ANSWER) + _long_poll_duration(request_body)
        status, reason = 503, "the blockchain nodes behind this RPC proxy are busy"
        with trio.move_on_after(timeout - timeouts.scale_for_latency(_PROXY_TIMEOUT_MARGIN)):
            try:
                await nodes.fail_back()
                return 200, json.dumps(await nodes.ask(request_body, timeout), separators=(",", ":")).encode()
            except RetryLaterError:
                pass
            except SwarmError:  # The error message reveals the nodes' addresses, which are private.
                status, reason = 502, "the blockchain nodes behind this RPC proxy are not responding"
        _, _, response = error_response(status, reason)
        return status, response

    return forward


def _long_poll_duration(body: Json) -> float:
    """Return the seconds for which a request or batch lets the node wait for a block before responding."""
    timeout_params = (
        item["params"][1:2]
        for item in (body if isinstance(body, list) else [body])
        if _request_method_is_one_of(item, _WAIT_FOR_BLOCK_METHOD)
    )
    durations = [
        min(seconds, _MAX_PROXIED_LONG_POLL_SECONDS)
        for params in timeout_params
        for seconds in params
        if isinstance(seconds, int | float)
    ]
    return max(durations, default=0.0)

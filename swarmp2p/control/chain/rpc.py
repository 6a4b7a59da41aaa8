"""A JSON-RPC client for several nodes of one chain.

The client fails over between trusted nodes, cross-checks the responses of members' RPC proxies, and raises errors with
hints.
"""

import contextlib
import json
import sys
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import httpx
import trio

from swarmp2p import timeouts
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.home import read_seat_addresses
from swarmp2p.common.http_client import ProxyAwareTransport
from swarmp2p.common.identity import Key
from swarmp2p.common.retries import RetryPolicy
from swarmp2p.common.urls import redact_url
from swarmp2p.control.chain.endpoint import (
    MedianNodeTimeClock,
    MemberRpcProxyTransport,
    RpcEndpoint,
    RpcProxyClientCredentials,
    SkewCorrectedClock,
    build_json_rpc_request,
    group_addresses_by_key,
)
from swarmp2p.control.chain.failover import FAILBACK_TO_PREFERRED_NODE_SECONDS as FAILBACK_TO_PREFERRED_NODE_SECONDS
from swarmp2p.control.chain.failover import (
    FailoverNodeGroup,
)
from swarmp2p.control.chain.failover import all_nodes_unreachable_error as all_nodes_unreachable_error
from swarmp2p.control.chain.json_rpc import (
    Json,
    JsonRpcResponseError,
    RetryLaterError,
    is_hex_quantity,
    unwrap_json_rpc_result,
)
from swarmp2p.control.chain.quorum import WAIT_FOR_BLOCK_METHOD, QuorumNodeGroup, request_method_is_one_of
from swarmp2p.control.chain.quorum import QuorumResponseResolver as QuorumResponseResolver
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmError
from swarmp2p.dataplane.relay.rpc_proxy import ForwardRpcRequestFunction, error_response

if TYPE_CHECKING:
    from swarmp2p.dataplane.dialing.dialer import Dialer

LONG_POLL_TIMEOUT = 20.0
"""The duration of one `swarm_waitForBlock` request in seconds."""
MAX_LONG_POLL_SECONDS = 30.0
"""The longest duration that the embedded chain and the RPC proxies accept."""
IDLE_POLL_INTERVAL = 60.0
"""Seconds between an idle peer's polls of a node without long polling. Other members' messages trigger one at once."""
BLOCK_LIMIT_DOUBLING_INTERVAL = 300.0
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
        timeout: Seconds to wait for a node's response. The default starts at `timeouts.NODE_ANSWER`, and grows while
            the node or this process is slow.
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
        dialer: The running member's routes to RPC proxies. By default, the client makes its own with `key`.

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
        dialer: "Dialer | None" = None,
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
        self.max_gas_price: int | None = None
        """The highest price in wei per gas for transactions sent through this client, or `None` for
        `DEFAULT_MAX_GAS_PRICE`.
        """
        seconds = timeouts.scale_for_latency(timeouts.NODE_ANSWER, round_trip) if timeout is None else timeout
        self._round_trip, self._latency_scope = round_trip, contextlib.ExitStack()
        self._poll_interval = poll_interval
        identity = RpcProxyClientCredentials(key, invitation, dialer)
        http_transport = transport or ProxyAwareTransport()
        groups = group_addresses_by_key(urls)
        urls = [url for url, *_ in groups]
        proxies = [
            MemberRpcProxyTransport(url, identity, more) if url.startswith("/") else None for url, *more in groups
        ]
        self._transports = [http_transport, *filter(None, proxies)]
        # With fewer proxies, a quorum could not tolerate one that is down, so they are trusted individually like nodes.
        self._uses_quorum = None not in proxies and len(proxies) >= 2 * agree - 1 > 1
        clocks = [SkewCorrectedClock() for _ in urls] if self._uses_quorum else len(urls) * [SkewCorrectedClock()]
        self._clock = MedianNodeTimeClock(clocks) if self._uses_quorum else clocks[0]
        nodes = self._endpoints = [
            RpcEndpoint(
                proxy or http_transport, proxy.url if proxy else url, chain_id, seconds, clock, adaptive=timeout is None
            )
            for url, proxy, clock in zip(urls, proxies, clocks, strict=True)
        ]
        self.own_nodes: Sequence[RpcEndpoint] = [
            node for node, proxy in zip(nodes, proxies, strict=True) if proxy is None
        ]
        """The nodes that are reached directly rather than through the RPC proxy of a member or a relay."""
        self.nodes = QuorumNodeGroup(nodes, agree) if self._uses_quorum else FailoverNodeGroup(nodes)
        self._identity = identity
        self._fallback_clock = clocks[0]
        self._fallbacks: list[str] = []
        self.fallback_answers = 0
        """The number of responses so far from the members that `fall_back_to` has added."""
        self._batch_size = MAX_BATCH_SIZE
        self._rejected_batch_size = MAX_BATCH_SIZE + 1
        self._supports_long_poll: bool | None = None
        """Whether the node supports long polling, or `None` if it has not been tried yet."""
        self._poll_requested = trio.Event()

    @property
    def blocks_at_once(self) -> int:
        """The maximum number of blocks per log query.

        It is lowered whenever a node rejects a range. It then doubles every five minutes, because the cause may have passed.
        """
        limit, set_at = self._block_limit
        doublings = int((time.monotonic() - set_at) / BLOCK_LIMIT_DOUBLING_INTERVAL)
        return min(limit << min(doublings, 64), sys.maxsize)

    @blocks_at_once.setter
    def blocks_at_once(self, limit: int) -> None:
        self._block_limit = limit, time.monotonic()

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
        options.setdefault("round_trip", manifest.settings.round_trip)
        client = cls(manifest.rpc, chain_id=manifest.chain_id, agree=manifest.q, **options)
        if not client.own_nodes:
            client.fall_back_to(read_seat_addresses(manifest.founders))
        return client

    def fall_back_to(self, multiaddrs: Sequence[str]) -> None:
        """Use further members' RPC proxies when the configured nodes fail, in place of those of an earlier call.

        Any of them may be behind a firewall, so no quorum is required, and each is trusted like a node.

        Args:
            multiaddrs: The members' addresses, each ending in a peer ID.
        """
        fallbacks = [address for address in multiaddrs if address not in self.urls]
        if fallbacks == self._fallbacks:
            return
        proxies = [
            MemberRpcProxyTransport(first, self._identity, more) for first, *more in group_addresses_by_key(fallbacks)
        ]
        self._fallbacks = fallbacks
        self._transports += proxies
        self._uses_quorum = False
        self._clock = clock = self._fallback_clock
        added = [RpcEndpoint(proxy, proxy.url, self.chain_id, self._timeout, clock, adaptive=True) for proxy in proxies]
        self.nodes = FailoverNodeGroup([*self._endpoints, *added], self._count_fallback_answer)

    def _count_fallback_answer(self, node: RpcEndpoint) -> None:
        if node not in self._endpoints:
            self.fallback_answers += 1

    @property
    def _timeout(self) -> float:
        """The time that a long poll may take beyond its duration. A node that is down does not lengthen it."""
        return min(node.timeout for node in self._endpoints)

    def now(self) -> float:
        """Return the current Unix time, corrected by the nodes' clocks if the local clock is far off."""
        return self._clock()

    async def __aenter__(self) -> "RpcClient":
        require_trio("RpcClient")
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
    def has_swarm_methods(self) -> bool:
        """Whether the node is known to be the embedded chain or swarmp2p's validator, which support long polling."""
        return self._supports_long_poll is True

    async def probe_swarm_methods(self) -> bool:
        """Return `has_swarm_methods`, after asking the node if that is not known yet."""
        if self._supports_long_poll is None:
            with contextlib.suppress(ChainUnreachable):  # Some gateways refuse unknown methods with an HTTP error.
                await self._long_poll_for_block(0, 0)
        return self.has_swarm_methods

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

    async def wait_while_idle(self, above: int, is_idle: Callable[[], bool]) -> None:
        """Wait with as little traffic as possible until the chain may have changed. Only a member may call this.

        Args:
            above: The last known block number.
            is_idle: Returns whether to keep waiting after a long poll without a new block.
        """
        if not self.long_polls:
            await self._sleep_until_poll(IDLE_POLL_INTERVAL)
            return
        self._identity.omits_invitation = True
        try:
            while is_idle() and await self._long_poll_for_block(above, MAX_LONG_POLL_SECONDS) == above:
                pass
        finally:
            self._identity.omits_invitation = False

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
            # Other nodes reject this method with different error codes.
            self._supports_long_poll = False
            return None
        self._supports_long_poll = True
        return number

    async def call_at_next_block(
        self, above: int, timeout: float, method: str, *params: Json, only: Json = None
    ) -> Json:
        """Run a request as soon as there is a new block, combining `wait_for_block` and `call` in one round trip.

        Only a node that `has_swarm_methods` supports this operation.

        Args:
            above: The last known block number.
            timeout: Seconds after which the request runs even without a new block, capped at `LONG_POLL_TIMEOUT`.
            method: The JSON-RPC method.
            *params: The method's parameters.
            only: A filter for the blocks that count (see docs/reference/protocol/network.md).

        Returns:
            The request's result, or `None` if the node was busy or returned an error. The result is also `None`,
            without any waiting, if the node is not known to support it or if the client compares the
            responses of several proxies.
        """
        if not self.has_swarm_methods or self._uses_quorum:
            return None
        await self.nodes.fail_back()
        seconds = min(timeout, LONG_POLL_TIMEOUT)
        bodies = [
            build_json_rpc_request(WAIT_FOR_BLOCK_METHOD, (above, seconds, only) if only else (above, seconds)),
            build_json_rpc_request(method, params),
        ]
        try:
            responses = await self.nodes.ask(bodies, seconds + self._timeout)
        except RetryLaterError:
            return None
        return next((response.get("result") for response in responses if response.get("id") == bodies[1]["id"]), None)


_PROXY_TIMEOUT_MARGIN = 2.0
"""Seconds by which the proxy times out before its client does, so that the client learns the reason."""


def passing_on(rpc: RpcClient) -> ForwardRpcRequestFunction | None:
    """Return a function that forwards other members' JSON-RPC requests to this client's own nodes.

    Returns `None` if the client only uses other members' proxies, because members that forward to each other would loop
    forever.
    """
    if not rpc.own_nodes:
        return None
    nodes, policy = FailoverNodeGroup(rpc.own_nodes), RetryPolicy()

    async def forward(body: bytes) -> tuple[int, bytes]:
        request_body = json.loads(body)
        started_at, long_poll = trio.current_time(), _long_poll_duration(request_body)
        timeout = policy.timeout(timeouts.scale_for_latency(timeouts.NODE_ANSWER)) + long_poll
        status, reason = 503, "the blockchain nodes behind this RPC proxy are busy"
        with trio.move_on_after(timeout - timeouts.scale_for_latency(_PROXY_TIMEOUT_MARGIN)) as scope:
            try:
                await nodes.fail_back()
                answer = await nodes.ask(request_body, timeout)
                policy.record_response(None if long_poll else trio.current_time() - started_at)
                return 200, json.dumps(answer, separators=(",", ":")).encode()
            except RetryLaterError:
                pass
            except SwarmError:  # The error message reveals the nodes' addresses, which are private.
                status, reason = 502, "the blockchain nodes behind this RPC proxy are not responding"
        if scope.cancelled_caught:
            policy.record_timeout(timeout - long_poll)
        _, _, response = error_response(status, reason)
        return status, response

    return forward


def _long_poll_duration(body: Json) -> float:
    """Return the seconds for which a request or batch lets the node wait for a block before responding."""
    timeout_params = (
        item["params"][1:2]
        for item in (body if isinstance(body, list) else [body])
        if request_method_is_one_of(item, WAIT_FOR_BLOCK_METHOD)
    )
    durations = [
        min(seconds, MAX_LONG_POLL_SECONDS)
        for params in timeout_params
        for seconds in params
        if isinstance(seconds, int | float)
    ]
    return max(durations, default=0.0)

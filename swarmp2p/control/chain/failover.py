"""Failover between trusted nodes of one chain, and the error that explains why none of them answered."""

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Sequence

import trio

from swarmp2p import timeouts
from swarmp2p.common.http_proxies import proxy_failure_hint
from swarmp2p.common.retries import INITIAL_PAUSE, MAX_PAUSE, Backoff, retry
from swarmp2p.common.urls import redact_secrets, redact_url
from swarmp2p.control.chain.endpoint import (
    TLS_CLIENT_AUTH_REQUIRED_MESSAGE,
    RpcEndpoint,
)
from swarmp2p.control.chain.json_rpc import (
    ChainMismatchError,
    Json,
    NodeBusyError,
    NodeTimeoutError,
    NoResponseError,
    RetryLaterError,
)
from swarmp2p.core.errors import ChainUnreachable, WrongChain
from swarmp2p.dataplane.network.interface import WRONG_PEER_MESSAGE
from swarmp2p.dataplane.relay.rpc_proxy import HANDED_OVER_ERROR_TEXT, MEMBERS_ONLY_ERROR_TEXT

FAILBACK_TO_PREFERRED_NODE_SECONDS = 60.0
"""Seconds after which a preferred node that has failed is tried again."""
NODE_HEIGHT_PROBE_TIMEOUT = 2.0
"""Seconds that nodes get to report their latest block when choosing between them."""
MAX_ATTEMPTS_PER_NODE = 2
"""The number of attempts at an unresponsive node before `ChainUnreachable` is raised. Callers decide on further retries."""
_RETRY_DELAY = 0.2
MAX_OVERLOAD_SECONDS = 1800.0
"""How long a command waits for an overloaded node, which looks the same as a frozen one or a spent quota."""
INITIAL_LAGGING_NODE_RETRY_DELAY, MAX_LAGGING_NODE_RETRY_DELAY = 0.1, 1.0
"""The initial and maximum delay in seconds before asking a node again for data that it does not have yet."""
_WHERE_TO_SET_RPC_URL_TEXT = (
    "`rpc` under [chain] in swarm.toml, or the SWARMP2P_RPC environment variable, which takes precedence"
)
_HINTS_BY_ERROR_TEXT = {
    "CERTIFICATE_VERIFY_FAILED": "If your organization uses its own certificate authority, set SSL_CERT_FILE to "
    "a file that contains its CA certificate.",
    TLS_CLIENT_AUTH_REQUIRED_MESSAGE: "Specify the peer's home directory with --home, or create a key with "
    "`swarmp2p key new`.",
    WRONG_PEER_MESSAGE: "Another key answers at this address. If the founder has moved, start again with its current "
    "ticket. If it has started over with another home directory, ask for a new ticket, and join with a new home.",
    "could not connect to the relay": "Check that the swarm's relay is running, and that this machine can reach it.",
    MEMBERS_ONLY_ERROR_TEXT: "Specify a member's home directory with --home, or join the swarm with `swarmp2p "
    "join --invitation`. A membership that has expired or was revoked is refused too.",
}
"""The hints for known error messages from nodes and from the connections to them."""
_SLOW_NODE_WARNING_SECONDS = 1.0
"""Seconds of waiting for a node after which a warning is logged."""

_log = logging.getLogger(__name__)


class ChainOverloaded(ChainUnreachable):
    """A node accepts connections, but is too busy to answer."""


async def retry_while_overloaded[ResultT](step: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run an idempotent `step` until the chain has time for it. A refused connection fails at once."""
    return await retry(step, ChainOverloaded, Backoff(INITIAL_PAUSE, MAX_PAUSE), _log, MAX_OVERLOAD_SECONDS)


class FailoverNodeGroup:
    """A group of nodes in order of preference. Requests stay with one node until it fails or is busy.

    `on_answer` is called with the node whenever one has answered `ask`.
    """

    def __init__(self, nodes: Sequence[RpcEndpoint], on_answer: Callable[[RpcEndpoint], None] = lambda _: None) -> None:
        self._nodes = nodes
        self._on_answer = on_answer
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
        waiting_since, delay = math.inf, INITIAL_LAGGING_NODE_RETRY_DELAY
        while (index := self._choose_node(failures, not_before)) is not None:
            node, now = self._nodes[index], trio.current_time()
            ready_at = max(node.backoff_until, not_before[index])
            if ready_at > now:
                waiting_since = min(waiting_since, now)
                if ready_at > waiting_since + timeouts.adapt(timeouts.BUSY_NODE):
                    problems.setdefault(node.url, NodeBusyError(node.busy_reason))
                    break
                self._warn_once(node, problems.get(node.url), ready_at - waiting_since)
                await trio.sleep_until(ready_at)
                if isinstance(body, list) and not failures[index]:
                    raise RetryLaterError
            elif failures[index] and failures[index] == max(failures):
                await trio.sleep(_RETRY_DELAY)
            try:
                response = await node.query(body, timeout, usable)
            except NoResponseError as error:
                problems[node.url] = error
                if not isinstance(error, RetryLaterError):
                    failures[index] += 1
                elif not isinstance(error, NodeBusyError):
                    not_before[index], delay = (
                        trio.current_time() + delay,
                        min(MAX_LAGGING_NODE_RETRY_DELAY, 2 * delay),
                    )
                # Another task may already have switched away from this node.
                if self._current == index:
                    self.pass_over()
                    self._failback_at = trio.current_time() + timeouts.scale_for_latency(
                        FAILBACK_TO_PREFERRED_NODE_SECONDS
                    )
            else:
                self._on_answer(node)
                return response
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
            (index for index in range(count) if failures[index] < MAX_ATTEMPTS_PER_NODE), key=priority, default=None
        )

    def _warn_once(self, node: RpcEndpoint, error: NoResponseError | None, seconds: float) -> None:
        """Log once why a request is delayed."""
        reason = redact_secrets(str(error or node.busy_reason), node.url)
        if seconds >= _SLOW_NODE_WARNING_SECONDS and not self._warned and HANDED_OVER_ERROR_TEXT not in reason:
            self._warned = True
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
                numbers[index] = await node.block_number(timeouts.adapt(NODE_HEIGHT_PROBE_TIMEOUT))

        with trio.move_on_after(timeouts.adapt(NODE_HEIGHT_PROBE_TIMEOUT)):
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
            "If that is the address of the founder or another member, its program (or `swarmp2p run`) is stopped or "
            f"still starting, or its relay is down. If it has moved, start again with its current ticket. {default_hint}"
        )
    default_hint = next(
        filter(None, (proxy_failure_hint(str(problem), redact_url(url)) for url, problem in problems.items())),
        default_hint,
    )
    hint = next((hint for error_text, hint in _HINTS_BY_ERROR_TEXT.items() if error_text in details), default_hint)
    is_overloaded = any(isinstance(problem, NodeBusyError | NodeTimeoutError) for problem in problems.values())
    message = f"Cannot reach any blockchain node ({details})."
    return (
        ChainOverloaded(message, f"The node may be overloaded. {hint}")
        if is_overloaded
        else ChainUnreachable(message, hint)
    )

"""A JSON-RPC proxy that gives members and invitees access to the chain through this peer's port.

It forwards only the methods that this library uses, and enforces rate and size limits.
"""

import json
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from email.utils import formatdate
from typing import Any, TypeAlias

from swarmp2p.common.connection_limits import RateLimiter
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json

MEMBER_INVITATION_HTTP_HEADER = "Swarmp2p-Invitation"
"""The HTTP header in which a client that is not a member yet sends its invitation, as base64-encoded JSON."""
MAX_REQUEST_BYTES = 512 * 1024
"""The maximum size of a request body. The server can stop reading at this size and respond with
`REQUEST_TOO_LARGE_RESPONSE`.
"""
MAX_BATCH_SIZE = 100
MEMBER_REQUESTS_PER_SECOND = 20.0
"""The allowed requests per second for each member. Each request in a batch counts separately."""
MEMBER_REQUEST_BURST_SIZE = 600
"""The number of requests that a member may send at once after a pause.

A peer needs 40 to start or join, and an audit needs two per update.
"""
MAX_PENDING_REQUESTS = 32
"""The maximum number of a member's requests that may be in progress. One is always a long poll for the next block."""
MAX_FAUCET_ACCOUNTS_PER_MEMBER = 3
"""The number of accounts that a member may fund from the faucet, such as its own and its owner's."""
_MAX_JSON_ARRAYS_AND_OBJECTS = 2_000
"""The maximum number of arrays and objects in a request, which keeps its nesting within the parser's limit."""
_FAUCET_METHOD = "swarm_faucet"
ALLOWED_METHODS = frozenset(
    {
        "eth_blockNumber",
        "eth_call",
        "eth_chainId",
        "eth_estimateGas",
        "eth_gasPrice",
        "eth_getBalance",
        "eth_getBlockByNumber",
        "eth_getCode",
        "eth_getLogs",
        "eth_getTransactionByHash",
        "eth_getTransactionCount",
        "eth_getTransactionReceipt",
        "eth_maxPriorityFeePerGas",
        "eth_sendRawTransaction",
        "swarm_waitForBlock",
        _FAUCET_METHOD,
    }
)
"""The RPC methods that this library calls, except those meant only for one's own node: signing and setting balances."""
HANDED_OVER_ERROR_TEXT = "the founder has handed this training over to another contract"
MEMBERS_ONLY_ERROR_TEXT = "only members of the swarm are answered here, and who shows an invitation to it"
"""The error text for a client that is neither a member nor invited. Clients match on it, so it must not change."""
_JSON_HEADERS = {"content-type": "application/json"}
_PARSE_ERROR, _INVALID_REQUEST, _METHOD_NOT_FOUND, _SERVER_ERROR = -32700, -32600, -32601, -32000

ForwardRpcRequestFunction: TypeAlias = Callable[[bytes], Awaitable[tuple[int, bytes]]]
"""An async function that posts a request or batch to this member's own nodes and returns the HTTP status and body."""
HttpResponse: TypeAlias = tuple[int, Mapping[str, str], bytes]
"""An HTTP response as a tuple of status, headers (without `content-length`) and body."""


class RequestRefusedError(Exception):
    """The refusal of a whole request. Its `response` gives the reason."""

    def __init__(self, response: HttpResponse) -> None:
        super().__init__(response)
        self.response = response


@dataclass(slots=True)
class _MemberQuotaUsage:
    """A member's number of pending requests, and the accounts that it has funded from the test chain's faucet."""

    pending: int = 0
    funded: set[Any] = field(default_factory=set)


class RpcProxy:
    """A JSON-RPC proxy that validates and rate-limits members' requests. One instance serves all members.

    Args:
        forward: Sends the permitted requests to a chain node.
        now: Returns the chain's Unix time for the `Date` header, because the client's clock may be wrong.

    Attributes:
        may_transact: Returns whether a caller may send transactions, and not only read.
        is_ended: Returns whether a signed transaction, in hexadecimal, is for a training that has been handed over.
        explain_postponement: Returns why a caller has to send such a transaction again later, or "" if it need not.
    """

    def __init__(self, forward: ForwardRpcRequestFunction, now: Callable[[], float] = time.time) -> None:
        self.may_transact: Callable[[Address], bool] = lambda caller: True
        self.is_ended: Callable[[str], bool] = lambda transaction: False
        self.explain_postponement: Callable[[Address, str], str] = lambda caller, transaction: ""
        self._forward = forward
        self._now = now
        self._members: dict[Address, _MemberQuotaUsage] = {}
        self._rate = RateLimiter(MEMBER_REQUESTS_PER_SECOND, MEMBER_REQUEST_BURST_SIZE)

    async def answer(self, member: Address, body: bytes) -> HttpResponse:
        """Return the response to a JSON-RPC request or batch from a member or an account that is invited to join.

        This may take half a minute, because members long-poll for blocks. Cancel it when the connection closes.
        """
        usage = self._members.setdefault(member, _MemberQuotaUsage())
        try:
            request = _parse_body(body)
        except RequestRefusedError as error:
            return error.response
        requests = request if isinstance(request, list) else [request]
        retry_after = self._rate.try_acquire(member, len(requests))
        if retry_after or usage.pending >= MAX_PENDING_REQUESTS:
            return too_many_requests_response(
                f"each member may send at most {MEMBER_REQUESTS_PER_SECOND:.0f} requests each second and "
                f"{MAX_PENDING_REQUESTS} at a time",
                retry_after,
            )
        methods = [item.get("method") for item in requests if isinstance(item, dict)]
        if "eth_sendRawTransaction" in methods and not self.may_transact(member):
            return error_response(403, "on this chain, each member must send transactions through its own node")
        sends = [item for item in requests if isinstance(item, dict) and item.get("method") == "eth_sendRawTransaction"]
        if any(self.is_ended(str(item.get("params"))) for item in sends):  # Clients retry after a 429.
            return too_many_requests_response(HANDED_OVER_ERROR_TEXT)
        for item in sends:
            if reason := self.explain_postponement(member, str(item.get("params"))):
                return too_many_requests_response(reason)
        usage.pending += 1
        try:
            status, response = await (
                self._handle_batch(request) if isinstance(request, list) else self._handle_single(usage, request)
            )
        finally:
            usage.pending -= 1
        return status, {**_JSON_HEADERS, "date": formatdate(self._now(), usegmt=True)}, response

    async def _handle_single(self, usage: _MemberQuotaUsage, request: Any) -> tuple[int, bytes]:
        error = _validate_request(request)
        if error is not None:
            return 200, _encode_json(error)
        body = _encode_json(_sanitize_request(request))
        return await (
            self._handle_faucet(usage, request, body) if request["method"] == _FAUCET_METHOD else self._forward(body)
        )

    async def _handle_batch(self, requests: list[Any]) -> tuple[int, bytes]:
        """Forward the permitted requests of a batch, and append error responses for the others."""
        errors = [error for error in map(_validate_batch_request, requests) if error is not None]
        allowed = [_sanitize_request(request) for request in requests if _validate_batch_request(request) is None]
        if not allowed:
            return 200, _encode_json(errors)
        status, body = await self._forward(_encode_json(allowed))
        responses = parse_untrusted_json(body) if errors and status == 200 else None
        return (200, _encode_json(responses + errors)) if isinstance(responses, list) else (status, body)

    async def _handle_faucet(self, usage: _MemberQuotaUsage, request: Any, body: bytes) -> tuple[int, bytes]:
        """Forward a faucet request. Each account is funded only once, whichever member asks."""
        account = str(request["params"][:1]).lower()
        if len(usage.funded) >= MAX_FAUCET_ACCOUNTS_PER_MEMBER or any(
            account in other.funded for other in self._members.values()
        ):
            return 200, _encode_json(
                _rpc_error(
                    request["id"],
                    "the faucet has already funded this account, or as many accounts as one member may request",
                )
            )
        usage.funded.add(account)
        succeeded = False
        try:
            status, response = await self._forward(body)
            succeeded = status == 200 and parse_untrusted_json(response).get("result") is not None
        finally:
            if not succeeded:
                usage.funded.discard(account)
        return status, response


def _sanitize_request(request: dict[str, Any]) -> dict[str, Any]:
    """Rebuild a JSON-RPC request from only its validated keys, for forwarding to the Ethereum node.

    The node may parse the original differently. For example, Go matches keys case-insensitively, so geth would take the
    method from a second key named "Method".
    """
    return {"jsonrpc": "2.0", "id": request["id"], "method": request["method"], "params": request["params"]}


def _parse_body(body: bytes) -> Any:
    """Parse a JSON-RPC request or batch. Raise `RequestRefusedError` if it is malformed or exceeds a limit."""
    if len(body) > MAX_REQUEST_BYTES:
        raise RequestRefusedError(REQUEST_TOO_LARGE_RESPONSE)
    if body.count(b"[") + body.count(b"{") > _MAX_JSON_ARRAYS_AND_OBJECTS:
        raise RequestRefusedError(
            error_response(
                400,
                f"the JSON-RPC request must contain at most {_MAX_JSON_ARRAYS_AND_OBJECTS} arrays and objects",
                _PARSE_ERROR,
            )
        )
    try:
        request = parse_untrusted_json(body)
        json.dumps(
            request, allow_nan=False
        )  # The request is written again for the node, and JSON has no NaN or infinity.
    except (ValueError, RecursionError):
        request = None
    if not isinstance(request, list | dict):
        raise RequestRefusedError(error_response(400, "the request body is not valid JSON-RPC", _PARSE_ERROR))
    if isinstance(request, list) and not 1 <= len(request) <= MAX_BATCH_SIZE:
        raise RequestRefusedError(
            error_response(413, f"a JSON-RPC batch must contain 1 to {MAX_BATCH_SIZE} requests", _INVALID_REQUEST)
        )
    return request


def _validate_request(request: Any) -> dict[str, Any] | None:
    """Return the JSON-RPC error for a request that must not be forwarded, or None if it may be."""
    if not isinstance(request, dict):
        return _rpc_error(None, "a JSON-RPC request must be a JSON object", _INVALID_REQUEST)
    id_, method = request.get("id"), request.get("method")
    if id_ is None or not isinstance(method, str) or not isinstance(request.get("params"), list):
        return _rpc_error(id_, "a JSON-RPC request must have an id, a method and a list of params", _INVALID_REQUEST)
    return (
        None
        if method in ALLOWED_METHODS
        else _rpc_error(
            id_, f"the method {method[:80]} is not available through this JSON-RPC proxy", _METHOD_NOT_FOUND
        )
    )


def _validate_batch_request(request: Any) -> dict[str, Any] | None:
    error = _validate_request(request)
    return (
        _rpc_error(request["id"], "a faucet request cannot be part of a JSON-RPC batch")
        if error is None and request["method"] == _FAUCET_METHOD
        else error
    )


def _rpc_error(id_: Any, message: str, code: int = _SERVER_ERROR) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": id_, "error": {"code": code, "message": message}}


def _encode_json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def error_response(status: int, message: str, code: int = _SERVER_ERROR) -> HttpResponse:
    """Build an HTTP response that refuses a whole request with a human-readable JSON-RPC error."""
    return status, _JSON_HEADERS, _encode_json(_rpc_error(None, message, code))


def too_many_requests_response(message: str, seconds: float = 1.0) -> HttpResponse:
    """Build the refusal for an exceeded rate or connection limit, which asks the client to retry after `seconds`."""
    status, headers, body = error_response(429, message)
    return status, {**headers, "retry-after": str(max(1, math.ceil(seconds)))}, body


NOT_A_MEMBER_RESPONSE = error_response(403, MEMBERS_ONLY_ERROR_TEXT)
"""The response to a client that is neither a member nor invited."""
NO_CHAIN_NODE_RESPONSE = error_response(502, "no blockchain node is available through this port")
"""The response when there is no chain node to forward requests to."""
REQUEST_TOO_LARGE_RESPONSE = error_response(
    413, f"the request body must be at most {MAX_REQUEST_BYTES} bytes", _INVALID_REQUEST
)
"""The response to a request that is larger than `MAX_REQUEST_BYTES`."""

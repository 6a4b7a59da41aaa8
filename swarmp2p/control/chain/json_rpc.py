"""Parsing of Ethereum JSON-RPC responses: hex encoding, errors, and detection of busy or lagging nodes."""

import math
import re
import time
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from typing import Any, TypeAlias

from swarmp2p.common.urls import redact_secrets
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.untrusted_json import parse_untrusted_json

BUSY_HTTP_STATUSES = (429, 503)
_RATE_LIMIT_PATTERN = re.compile(
    r"rate.?limit|too many requests|request rate|(requests?|units)( |/)?(per|/) ?second|second request limit|throughput"
    r"|exceeded .*capacity|capacity exceeded|overloaded|service unavailable",
    re.IGNORECASE,
)
_RATE_LIMIT_ERROR_CODE = -32005
"""The EIP-1474 error code for an exceeded request rate. For `eth_getLogs`, it refers to the size of the query instead."""
_NODE_NOT_READY_PATTERN = re.compile(
    "indexing is in progress|not yet in sync|initial sync is still in progress", re.IGNORECASE
)
"""The errors of a node that is not ready: geth's for any transaction it does not know yet, and Besu's for any submitted
one.
"""
_LAGGING_NODE_ERROR_PATTERN = re.compile("header not found|missing trie node|syncing", re.IGNORECASE)
"""The errors of a lagging node. They count only for the latest block, because an old block may really be missing."""
_MISSING_TX_RECEIPT_PATTERN = re.compile(r"\b(tx|transaction) not found|invalid ethereum tx")
"""The errors that CometBFT-based nodes return instead of a null receipt.

The second one refers to a transaction that a block contains but did not execute.
"""


def is_node_busy_error(request: Any, error: Any) -> bool:
    """Return whether the JSON-RPC error for a request, if any, means that the node is rate limiting or overloaded."""
    code, message = _error_code_and_message(error)
    about_logs = isinstance(request, dict) and request["method"] == "eth_getLogs"
    return (
        code == 429
        or bool(_RATE_LIMIT_PATTERN.search(message))
        or ((code, message, about_logs) == (_RATE_LIMIT_ERROR_CODE, "limit exceeded", False))
    )


def is_node_out_of_sync_error(request: Any, error: Any) -> bool:
    """Return whether an error means that the node is not synchronized enough for this request, though it may serve
    others.
    """
    _, message = _error_code_and_message(error)
    latest = isinstance(request, dict) and "latest" in request["params"]
    return bool(_NODE_NOT_READY_PATTERN.search(message) or (latest and _LAGGING_NODE_ERROR_PATTERN.search(message)))


def _is_missing_receipt_error(request: Any, error: Any) -> bool:
    is_receipt_request = isinstance(request, dict) and request["method"] == "eth_getTransactionReceipt"
    return is_receipt_request and bool(_MISSING_TX_RECEIPT_PATTERN.search(_error_code_and_message(error)[1]))


def _error_code_and_message(error: Any) -> tuple[Any, str]:
    message = str(error.get("message")).lower() if isinstance(error, dict) else ""
    # A revert message comes from the contract, so it says nothing about the node.
    return (error.get("code"), message) if message and "revert" not in message else (None, "")


def parse_retry_after(headers: Mapping[str, str], error: Any) -> float | None:
    """Return the number of seconds that a node asks the client to wait, or `None` if it does not say.

    The delay comes from the `Retry-After` header, as a number or a date, or from an error in Infura's format.
    """
    header = headers.get("retry-after", "")
    try:
        seconds = float(header or error["data"]["rate"]["backoff_seconds"])
    except (TypeError, KeyError, ValueError):
        seconds = _compute_seconds_until_http_date(header, headers.get("date", ""))
    return max(0.0, seconds) if math.isfinite(seconds) else None


def _compute_seconds_until_http_date(http_date: str, server_date: str) -> float:
    """Return the seconds until an HTTP date by the server's clock, because the local clock may differ."""
    try:
        end = parsedate_to_datetime(http_date).timestamp()
    except ValueError:
        return math.nan
    try:
        return end - parsedate_to_datetime(server_date).timestamp()
    except ValueError:
        return end - time.time()


Json: TypeAlias = Any

_ACCESS_DENIED_STATUSES = (401, 402, 403)
"""The HTTP statuses with which a node denies access to a client. Another node may still accept the request."""
_METHOD_NOT_FOUND_CODE = -32601


class JsonRpcResponseError(SwarmError):
    """A JSON-RPC error that a node returned. `data` holds the revert data if the call reverted."""

    def __init__(self, method: str, code: int, message: str, data: bytes) -> None:
        super().__init__(f"The blockchain node rejected {method}: {message}.")
        self.code = code
        self.message = message
        self.data = data


class NoResponseError(Exception):
    """A node's failure to give a usable response. Another node may still succeed."""


class NodeTimeoutError(NoResponseError):
    """The error for a node that accepted a request and did not answer it in time."""


class ChainMismatchError(NoResponseError):
    """The error for a node that serves a different chain."""


class RetryLaterError(NoResponseError):
    """The error for a request that a node cannot serve yet but may serve later."""


class NodeBusyError(RetryLaterError):
    """The error for a node that temporarily rejects all requests. `seconds` is the delay that it asks for, if any."""

    def __init__(self, problem: str, seconds: float | None = None) -> None:
        super().__init__(problem)
        self.seconds = seconds


def parse_response(request: Json, status: int, headers: Mapping[str, str], content: bytes, url: str) -> Json:
    """Parse the HTTP response to a JSON-RPC request or batch.

    Servers repeat their URL in error messages, so the secrets in `url` are redacted from them.

    Returns:
        The response object, or for a batch the list of responses received. The list is empty if the node rejects a
        batch of this size.

    Raises:
        NoResponseError: If the response is unusable.
    """
    response = _parse_body_and_redact_secrets(content, url)
    error = response.get("error") if isinstance(response, dict) else None
    if status in BUSY_HTTP_STATUSES or is_node_busy_error(request, error):
        raise NodeBusyError(_describe_error(status, error), parse_retry_after(headers, error))
    if is_node_out_of_sync_error(request, error):
        raise RetryLaterError(_describe_error(status, error))
    is_standard_method = isinstance(request, list) or request["method"].startswith("eth_")
    if status >= 500 or (status in _ACCESS_DENIED_STATUSES and is_standard_method):
        raise NoResponseError(_describe_error(status, error))
    if isinstance(request, list):
        if isinstance(response, list):
            return _require_batch_not_rate_limited(request, headers, response)
        if error is not None or 400 <= status < 500:
            return []
    elif _is_missing_receipt_error(request, error):
        return {"jsonrpc": "2.0", "id": response.get("id"), "result": None}
    elif isinstance(response, dict) and ("result" in response or "error" in response):
        return response
    elif 400 <= status < 500 and not is_standard_method:
        # The response comes from a gateway that allows only standard methods.
        return {"error": {"code": _METHOD_NOT_FOUND_CODE, "message": f"HTTP {status}"}}
    raise NoResponseError(
        f"the server returned a web page instead of a JSON-RPC response (HTTP {status})"
        if response is None
        else f"the server did not return a JSON-RPC response (HTTP {status})"
    )


def _parse_body_and_redact_secrets(content: bytes, url: str) -> Json:
    """Parse a response body and redact the URL's secrets from its errors. Return `None` if the body is not JSON."""
    try:
        response = parse_untrusted_json(content)
    except (ValueError, RecursionError):
        return None
    if isinstance(response, dict) and "message" in response and "jsonrpc" not in response:
        response = {
            "error": response
        }  # QuickNode sends a bare error object with HTTP 413, and Besu does with HTTP 403.
    for item in response if isinstance(response, list) else [response]:
        error = item.get("error") if isinstance(item, dict) else None
        if isinstance(error, dict) and isinstance(error.get("message"), str):
            error["message"] = redact_secrets(error["message"], url)
        elif isinstance(error, str):
            item["error"] = redact_secrets(error, url)
    return response


def _require_batch_not_rate_limited(
    requests: list[Json], headers: Mapping[str, str], responses: list[Json]
) -> list[Json]:
    """Return the responses to a batch, or raise `NodeBusyError` if the node was too busy for all of its requests."""
    errors = [response.get("error") for response in responses if isinstance(response, dict)]
    if errors and all(is_node_busy_error(requests, error) for error in errors):
        raise NodeBusyError(_describe_error(200, errors[0]), parse_retry_after(headers, errors[0]))
    return responses


def _describe_error(status: int, error: Json) -> str:
    message = error.get("message") if isinstance(error, dict) else error
    parts = [] if message is None else [str(message)[:200]]
    return ": ".join([f"HTTP {status}"] * (status != 200) + parts)


def unwrap_json_rpc_result(method: str, response: dict[str, Json]) -> Json:
    """Return the result in a JSON-RPC response, or raise `JsonRpcResponseError` if the response is an error."""
    error = response.get("error")
    if error is None:
        if "result" not in response:
            raise JsonRpcResponseError(method, 0, "the batch response has no result for this request", b"")
        return response["result"]
    if not isinstance(error, dict):
        raise JsonRpcResponseError(method, 0, str(error)[:200], b"")
    code = error.get("code")
    message = str(error.get("message", "no reason given"))[:500]
    raise JsonRpcResponseError(
        method, code if isinstance(code, int) else 0, message, _parse_revert_data(error.get("data"))
    )


def is_hex_quantity(value: Json) -> bool:
    """Return whether a value is a JSON-RPC hex number of at most 256 bits."""
    return isinstance(value, str) and re.fullmatch("0x[0-9a-fA-F]{1,64}", value) is not None


def is_hex_data(value: Json) -> bool:
    """Return whether a value is a JSON-RPC hex byte string."""
    if not isinstance(value, str) or not value.startswith("0x"):
        return False
    try:
        bytes.fromhex(value[2:])
    except ValueError:
        return False
    return True


def _parse_revert_data(data: Json) -> bytes:
    """Extract the revert data from an error's `data` field. geth and anvil give it directly, and others wrap it in an
    object.
    """
    if isinstance(data, dict):
        data = data.get("data") or data.get("result")
    if isinstance(data, str):
        # Besu and Nethermind write "Reverted 0x...".
        _, prefix, digits = data.rpartition("0x")
        try:
            return bytes.fromhex(digits) if prefix else b""
        except ValueError:
            return b""
    return b""


def to_hex(data: bytes) -> str:
    """Encode bytes as a hex string with the prefix `0x`."""
    return "0x" + data.hex()


def from_hex(text: str) -> bytes:
    """Decode a hex string with an optional `0x` prefix.

    Raises:
        ValueError: If `text` is not hex. Use `is_hex_data` to check beforehand.
    """
    return bytes.fromhex(text.removeprefix("0x"))

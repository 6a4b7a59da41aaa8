"""A single JSON-RPC endpoint and its clock. The endpoint is an Ethereum node, or the RPC proxy of a member or a relay."""

import base64
import itertools
import json
import logging
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from email.utils import parsedate_to_datetime
from functools import cached_property
from typing import TYPE_CHECKING

import httpx
import trio

from swarmp2p import timeouts
from swarmp2p.common.home import current_peer_home_dir, load_default_key
from swarmp2p.common.http_client import describe_network_error
from swarmp2p.common.http_responses import send_request
from swarmp2p.common.identity import Key, address_from_public_key, public_key_from_multiaddr
from swarmp2p.common.retries import RetryPolicy
from swarmp2p.common.urls import redact_url
from swarmp2p.control.chain.json_rpc import (
    ChainMismatchError,
    Json,
    NodeBusyError,
    NodeTimeoutError,
    NoResponseError,
    is_hex_quantity,
    parse_response,
)
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.relay.rpc_proxy import MEMBER_INVITATION_HTTP_HEADER

if TYPE_CHECKING:
    from swarmp2p.dataplane.dialing.dialer import Dialer

EARLIEST_PLAUSIBLE_TIME = 1_700_000_000
"""A Unix time before the first release. A machine without a battery starts at an earlier one, such as 0."""
MAX_CLOCK_SKEW = 60.0
"""The clock difference in seconds from which a clock counts as wrong.

Smaller differences are expected, because responses take time and their dates are in whole seconds.
"""

_log = logging.getLogger(__name__)


class SkewCorrectedClock:
    """A callable clock that returns the local time, or the chain nodes' time if the two differ widely.

    Nodes report their time in the `Date` header of each response (RFC 9110). The latest block's timestamp would not
    work, because a chain may produce no block for days.
    """

    def __init__(self) -> None:
        self._offset = 0.0
        self._last_date = ""

    def __call__(self) -> float:
        return time.time() - self._offset

    @property
    def has_node_time(self) -> bool:
        """Whether a node has reported its time."""
        return bool(self._last_date)

    def observe_date(self, date: str | None) -> None:
        """Update the clock from the `Date` header of a node's response."""
        if not date or date == self._last_date:
            return
        self._last_date = date
        try:
            node_time = parsedate_to_datetime(date).timestamp()
        except ValueError:
            return
        offset = time.time() - node_time
        tolerance = (
            MAX_CLOCK_SKEW + timeouts.longest_round_trip_time()
        )  # A date from a distant node is older on arrival.
        if abs(offset - self._offset) < tolerance:
            return
        self._offset = offset if abs(offset) >= tolerance else 0.0
        if self._offset:
            local_text, node_text = (
                time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(timestamp)) for timestamp in (time.time(), node_time)
            )
            _log.warning(
                "This machine's clock shows %s, but the blockchain node's clock shows %s. %s",
                local_text,
                node_text,
                _advise_on_clocks(time.time(), node_time),
            )


def _advise_on_clocks(local_time: float, node_time: float) -> str:
    if local_time < EARLIEST_PLAUSIBLE_TIME:
        return "This machine's clock is not set. Synchronize it with NTP."
    if node_time < EARLIEST_PLAUSIBLE_TIME:
        return "The node's clock is not set. Tell its operator, who is usually the founder."
    return "If this machine's time is right, tell the node's operator, who is usually the founder."


class MedianNodeTimeClock:
    """A callable clock that returns the median of the local time and several nodes' times, so that no single node is
    trusted.
    """

    def __init__(self, clocks: Sequence[SkewCorrectedClock]) -> None:
        self._clocks = clocks

    def __call__(self) -> float:
        return statistics.median_low([time.time(), *(clock() for clock in self._clocks if clock.has_node_time)])


MAX_RESPONSE_BYTES = 64 * 1024 * 1024
MAX_JSON_VALUES_PER_RESPONSE = 2_000_000
"""The maximum number of JSON values in a response.

Parsing turns three bytes such as `{},` into about 70 bytes of objects, so the size limit alone does not bound memory.
"""


class RpcEndpoint:
    """A JSON-RPC endpoint at one URL.

    Args:
        transport: The httpx transport. It is used without an httpx client, because redirects, cookies and similar
            features are not needed and would take a third of each request's CPU time. A round makes several requests.
        url: The URL of the endpoint.
        chain_id: The expected chain ID, if any. It is checked before the first request and after each failure, since a
            different node may then be responding.
        timeout: The default request timeout in seconds.
        clock: The clock to update with the times that the node reports.
        adaptive: Whether `timeout` is only a minimum, which grows while the node or this process is slow.
    """

    _ids = itertools.count(1)

    def __init__(
        self,
        transport: httpx.AsyncBaseTransport,
        url: str,
        chain_id: int | None,
        timeout: float,
        clock: SkewCorrectedClock | None = None,
        *,
        adaptive: bool = False,
    ) -> None:
        self.url = url
        self._transport = transport
        self._chain_id = chain_id
        self._timeout = timeout
        self._clock = clock or SkewCorrectedClock()
        self._chain_id_verified = chain_id is None
        self._adaptive = adaptive
        self._policy = RetryPolicy()
        self.busy_reason = ""
        """The error message with which the node last reported being busy."""

    @property
    def backoff_until(self) -> float:
        """The time on trio's clock before which the node is not queried."""
        return self._policy.ready_at

    @property
    def timeout(self) -> float:
        """The current default timeout in seconds."""
        return self._policy.timeout(self._timeout) if self._adaptive else self._timeout

    async def query(
        self, body: Json, timeout: float | None = None, usable: Callable[[Json], bool] | None = None
    ) -> Json:
        """Post a request or a batch, and return the raw response or list of responses.

        Raises:
            NoResponseError: If the node fails or is busy, or if `usable` rejects the result.
        """
        if timeout:  # A long poll would block the window, and a probe must not wait for it.
            return await self._query(body, timeout, usable)
        window = self._policy.window
        try:
            window.acquire_nowait()
        except trio.WouldBlock:
            with trio.move_on_after(self.timeout) as scope:
                await window.acquire()
            if scope.cancelled_caught:
                raise NodeTimeoutError("no answer to earlier requests") from None
        try:
            return await self._query(body, None, usable)
        finally:
            window.release()

    async def _query(self, body: Json, timeout: float | None, usable: Callable[[Json], bool] | None) -> Json:
        if trio.current_time() < self.backoff_until:
            raise NodeBusyError(self.busy_reason)
        started_at, default_timeout = trio.current_time(), self.timeout
        try:
            await self._verify_chain_id()
            response = await self._post(body, timeout or default_timeout)
        except NodeBusyError as error:
            self.busy_reason = str(error)
            self._policy.pause(error.seconds)
            raise
        except NoResponseError as error:
            self._chain_id_verified = self._chain_id is None
            if isinstance(error, NodeTimeoutError):
                self.busy_reason = str(error)
                self._policy.record_timeout(min(timeout or default_timeout, default_timeout))
            raise
        self._policy.record_response(None if timeout else trio.current_time() - started_at)
        if usable is not None and response.get("error") is None and not usable(response.get("result")):
            raise NoResponseError(
                f"the node returned the invalid result {str(response.get('result'))[:100]!r} for {body['method']}"
            )
        return response

    async def block_number(self, timeout: float) -> int:
        """Return the number of the node's latest block, or raise `NoResponseError`."""
        return int(
            _require_hex_quantity_result(await self.query(build_json_rpc_request("eth_blockNumber", ()), timeout)), 16
        )

    async def _verify_chain_id(self) -> None:
        if self._chain_id_verified:
            return
        actual_id = int(
            _require_hex_quantity_result(await self._post(build_json_rpc_request("eth_chainId", ()), self.timeout)), 16
        )
        if actual_id != self._chain_id:
            raise ChainMismatchError(
                f"the node serves chain ID {actual_id}, but the swarm uses chain ID {self._chain_id}"
            )
        self._chain_id_verified = True

    def _build_http_request(self, body: Json, timeout: float) -> httpx.Request:
        data = json.dumps(body, separators=(",", ":")).encode()
        headers = {"content-type": "application/json", "accept-encoding": "gzip", **self._auth_headers}
        limits = {"timeout": httpx.Timeout(timeout).as_dict()}
        return httpx.Request("POST", self._parsed_url, headers=headers, content=data, extensions=limits)

    @cached_property
    def _parsed_url(self) -> httpx.URL:
        return httpx.URL(self.url)

    @cached_property
    def _auth_headers(self) -> dict[str, str]:
        """The basic authentication header for a user name and password in the URL, if there are any."""
        if not self._parsed_url.userinfo:
            return {}
        basic = httpx.BasicAuth(self._parsed_url.username, self._parsed_url.password)
        (signed,) = basic.auth_flow(httpx.Request("POST", self._parsed_url))
        return {"authorization": signed.headers["authorization"]}

    async def _post(self, body: Json, timeout: float) -> Json:
        try:
            status, headers, content = await send_request(
                self._transport, self._build_http_request(body, timeout), MAX_RESPONSE_BYTES
            )
        except httpx.TimeoutException as error:
            error_type = NodeTimeoutError if isinstance(error, httpx.ReadTimeout) else NoResponseError
            raise error_type(f"no answer within {timeout:.0f} seconds") from None
        except httpx.InvalidURL:  # The original message repeats parts of the URL, which may be secret.
            raise NoResponseError("invalid URL") from None
        except (httpx.HTTPError, httpx.StreamError) as error:
            raise NoResponseError(describe_network_error(error)) from None
        if content.count(b",") + content.count(b"[") + content.count(b"{") > MAX_JSON_VALUES_PER_RESPONSE:
            raise NoResponseError(f"the response exceeds the limit of {MAX_JSON_VALUES_PER_RESPONSE:,} JSON values")
        self._clock.observe_date(headers.get("date"))
        return parse_response(body, status, headers, content, self.url)


def build_json_rpc_request(method: str, params: Sequence[Json]) -> dict[str, Json]:
    """Build a JSON-RPC request with a unique ID."""
    return {"jsonrpc": "2.0", "id": next(RpcEndpoint._ids), "method": method, "params": list(params)}


def _require_hex_quantity_result(response: Json) -> str:
    value = response.get("result")
    if not is_hex_quantity(value):
        raise NoResponseError(f"the node returned an unexpected response: {str(response.get('error') or value)[:100]}")
    return str(value)


TLS_CLIENT_AUTH_REQUIRED_MESSAGE = "the RPC proxy requires a key for authentication"


class RpcProxyClientCredentials:
    """The credentials with which a client authenticates to a JSON-RPC proxy that a swarm member or a relay server runs.

    They consist of a dialer or a private key for one, by default the key in the peer's data directory, and an invitation
    to join the swarm if the client may not be a member yet.
    """

    def __init__(
        self, key: Key | None = None, invitation: Invitation | None = None, dialer: "Dialer | None" = None
    ) -> None:
        self._key = key
        self._lock = trio.Lock()
        self._dialer = dialer
        self._invitation = invitation
        self.omits_invitation = False
        """Whether the client knows that it is a member. The invitation is most of a small request."""

    async def dialer(self) -> "Dialer":
        """Return the dialer, which knows the addresses and relays in the current command's home.

        Raises:
            ConfigError: If there is no key.
        """
        async with self._lock:
            if self._dialer is None:
                self._dialer = await trio.to_thread.run_sync(self._create_dialer)
        return self._dialer

    def _create_dialer(self) -> "Dialer":
        from swarmp2p.dataplane.dialing.address_book import AddressBook
        from swarmp2p.dataplane.dialing.dialer import Dialer  # This imports libp2p, which is slow.

        home = current_peer_home_dir()
        book = AddressBook(home and home.expanduser(), is_read_only=True)
        dialer = Dialer((self._key or load_default_key()).secret, book)
        dialer.puncher.is_enabled = False  # A command sends too little to gain from it.
        return dialer

    @cached_property
    def headers(self) -> dict[str, str]:
        """The HTTP headers that carry the client's invitation to join the swarm, if it has one."""
        if self._invitation is None:
            return {}
        compact_json = json.dumps(json.loads(self._invitation.to_json()), separators=(",", ":"))
        return {MEMBER_INVITATION_HTTP_HEADER: base64.b64encode(compact_json.encode()).decode()}


def group_addresses_by_key(urls: Iterable[str]) -> list[list[str]]:
    """Put the multiaddrs of one member together, because it is one node and has one voice in a quorum. URLs stay apart."""
    groups: dict[object, list[str]] = {}
    for position, url in enumerate(urls):
        key = public_key_from_multiaddr(url) if url.startswith("/") else None
        groups.setdefault(key or position, []).append(url)
    return [*groups.values()]


class MemberRpcProxyTransport(httpx.AsyncBaseTransport):
    """An httpx transport to a JSON-RPC proxy that a swarm member or a relay server runs. It reaches the key in the
    proxy's multiaddr, whose host and port are only a hint, as are those of its `other_addresses`.
    """

    def __init__(self, address: str, identity: RpcProxyClientCredentials, other_addresses: Sequence[str] = ()) -> None:
        key = public_key_from_multiaddr(address)
        if key is None:
            raise ConfigError(
                f"The address {address!r} does not end with the libp2p peer ID of a member or relay.",
                "Copy the complete address, including the /p2p/… part.",
            )
        self.url = f"https://{redact_url(address)}/"
        self._owner = address_from_public_key(key)
        self._identity = identity
        self._urls = [f"https://{redact_url(item)}/" for item in (address, *other_addresses)]
        self._transport: httpx.AsyncBaseTransport | None = None

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if self._transport is None:
            try:
                dialer = await self._identity.dialer()
            except ConfigError as error:
                raise httpx.ConnectError(
                    f"{TLS_CLIENT_AUTH_REQUIRED_MESSAGE}: {error.args[0]}"
                ) from None  # Another node may not require a key.
            from swarmp2p.dataplane.dialing.http_transport import KeyTransport

            hints = [(url.raw_host.decode(), url.port or 443) for url in map(httpx.URL, self._urls)]
            self._transport = self._transport or KeyTransport(dialer, self._owner, hints)
        if not self._identity.omits_invitation:
            request.headers.update(self._identity.headers)
        return await self._transport.handle_async_request(request)

    async def aclose(self) -> None:
        if self._transport is not None:
            await self._transport.aclose()

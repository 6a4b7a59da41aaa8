"""The HTTP client with which a ticket holder reaches the inviter's ticket server (see `ticket_server`)."""

import re
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

import httpx
import trio

from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR
from swarmp2p.common.http_client import describe_network_error
from swarmp2p.common.http_proxies import ProxyConfigError, proxy_failure_hint
from swarmp2p.common.http_responses import Response, ResponseTooLargeError, send_request
from swarmp2p.common.identity import Key
from swarmp2p.common.retries import RetryPolicy
from swarmp2p.control.chain.json_rpc import parse_retry_after
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError, PeerUnreachable, SwarmError
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.core.version import PROTOCOL, VERSION
from swarmp2p.dataplane.dialing.dialer import Dialer, NoRouteError, WrongPeerError
from swarmp2p.dataplane.dialing.http_transport import KeyTransport
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MEMBERSHIP_OFFER_ROUTE,
    MODEL_HEADER_FILE,
    OTHER_PROTOCOL_STATUS,
    MembershipOffer,
    ProtocolRefusal,
    parse_ticket_message,
)

READ_TIMEOUT = 20.0
"""Seconds for which the ticket server may stay silent."""
MAX_RESPONSE_BYTES = FILE_DOWNLOAD_CHUNK_BYTES
"""The size limit for a response from the ticket server. The largest response is one piece of a file."""
_PROTOCOL_KEYS = {"protocol": PROTOCOL, "revision": 3, "can_validate": True}
"""The keys of every request. Without the last two, an inviter with protocol 1 would tell the wrong side to upgrade."""


class TicketClient:
    """An HTTP client of the inviter's server, whose addresses are in the invitation ticket `ticket`.

    It authenticates with `key`, and `stack` closes its connections.
    """

    def __init__(self, ticket: InvitationTicket, key: Key, stack: AsyncExitStack) -> None:
        self._proof = ticket_possession_hmac(ticket.secret, key.address)
        self._required_files = {MODEL_HEADER_FILE} if ticket.for_device else {"model", TRAINING_SCRIPT_DIR}
        self._policy = RetryPolicy()
        self._where = ticket.endpoints_text
        dialer = Dialer(key.secret)
        dialer.book.relays = ticket.relays
        dialer.puncher.is_enabled = False
        self._transport = KeyTransport(dialer, ticket.address, ticket.endpoints)
        stack.push_async_callback(self._transport.aclose)

    async def ask(self, target: bytes, **fields: Any) -> bytes:
        """Post `fields` as JSON to the route `target` of the inviter's server, at any of its addresses or relays, and
        return the response body.

        Raises:
            PeerUnreachable: If no address answered, and a later retry may help. Its hint is set if the cause is known.
            ConfigError: If the inviter refused the request, or a retry cannot help.
        """
        await trio.sleep_until(self._policy.ready_at)
        hint = ""
        try:
            response = await self._post(target, _PROTOCOL_KEYS | fields)
        except httpx.HTTPError as error:
            if isinstance(error.__cause__, NoRouteError):
                raise _explain_failed_routes(error.__cause__) from None
            cause = "no answer" if isinstance(error, httpx.TimeoutException) else describe_network_error(error)
        else:
            if response.status == 200:
                return response.body
            _raise_if_server_refused(response)
            cause = "the inviter's node is not accepting invitation tickets at the moment"
            hint = "Its port is open, so it may still be starting."
            if response.status == 429:
                self._policy.pause(parse_retry_after(response.headers, None))
                cause = "rate limited by the inviter's node"
                hint = "Leave this command running. It retries automatically."
        raise PeerUnreachable(f"Could not reach the inviter at {self._where} ({cause}).", hint)

    async def _post(self, target: bytes, fields: dict[str, Any]) -> Response:
        started_at, timeout = trio.current_time(), self._policy.timeout(READ_TIMEOUT)
        request = httpx.Request(
            "POST",
            f"https://inviter{target.decode()}",
            json=fields | {"proof": self._proof},
            extensions={"timeout": httpx.Timeout(timeout).as_dict()},
        )
        try:
            response = await send_request(self._transport, request, MAX_RESPONSE_BYTES)
        except httpx.ReadTimeout:
            self._policy.record_timeout(timeout)
            raise
        except ResponseTooLargeError as error:
            raise ConfigError(
                f"The inviter's node sent too much data: {error}.",
                "Report this to the person who sent you the invitation ticket.",
            ) from None
        self._policy.record_response(trio.current_time() - started_at)
        return response

    async def step(self, **signed: Any) -> MembershipOffer:
        """Send the inviter the signatures that this prospective member has made so far, and return the current offer to
        join the swarm. See `ask` for errors, which include another protocol number.
        """
        defaults: dict[str, Any] = {"yes": False, "agreement": None, "invitations": []}
        body = await self.ask(MEMBERSHIP_OFFER_ROUTE, **defaults | signed)
        try:
            offer = parse_ticket_message(MembershipOffer, body)
            if not self._required_files <= offer.files.keys():
                raise ValueError("it lacks the training script or the initial model")
        except ValueError as error:
            raise ConfigError(
                f"Could not parse the membership offer from the inviter's node: {error}.",
                "Check that you and the inviter use the same version of swarmp2p.",
            ) from None
        if not signed.get("declined"):
            _require_same_protocol(offer.protocol)
        return replace(offer, days=float(offer.days))


def _require_same_protocol(inviters: int) -> None:
    """Raise `PeerUnreachable` if the inviter must upgrade, which is worth waiting for, or `ConfigError` if this node must."""
    numbers = f"It has protocol {inviters}, and this node runs {VERSION} with protocol {PROTOCOL}."
    if inviters < PROTOCOL:
        raise PeerUnreachable(
            f"The inviter must upgrade swarmp2p. {numbers}", "Ask the inviter to do so. The ticket stays valid."
        )
    if inviters > PROTOCOL:
        raise ConfigError(
            f"You must upgrade swarmp2p to the inviter's release. {numbers}", "Then try again. The ticket stays valid."
        )


def _explain_failed_routes(error: NoRouteError) -> SwarmError:
    """Return a `ConfigError` if no retry can help, and otherwise a `PeerUnreachable`."""
    failures, hints = [], []
    for route, failure in error.failures.items():
        server, through, proxy = route.partition(" through the proxy ")
        cause = f"{failure},{through}{proxy}" if through else str(failure)
        if not through and not route.startswith("the relay") and not isinstance(failure, WrongPeerError):
            cause = re.sub(
                r"^\S+ port \d+: .*|^all (connection )?attempts.*", "no connection", cause, flags=re.IGNORECASE
            )
        hints.append(proxy_failure_hint(cause, server))
        failures.append(f"{server} ({cause})")
    errors = error.failures.values()
    if all(isinstance(failure, WrongPeerError) for failure in errors):
        return ConfigError(
            f"The ticket is for another swarm than the one at {join_with_and(failures)}.",
            "Ask the inviter for a new ticket. Tickets stop working if the inviter's home directory is replaced.",
        )
    error_class = ConfigError if all(isinstance(failure, ProxyConfigError) for failure in errors) else PeerUnreachable
    return error_class(f"Could not reach the inviter at {join_with_and(failures)}.", next(filter(None, hints), ""))


def _raise_if_server_refused(response: Response) -> None:
    """Raise the ticket server's refusal, which is its protocol number, or a JSON list of a problem and a hint."""
    with suppress(ValueError):
        if response.status == OTHER_PROTOCOL_STATUS:
            _require_same_protocol(parse_ticket_message(ProtocolRefusal, response.body).protocol)
        if response.status in (400, 403) and isinstance(refusal := parse_untrusted_json(response.body), list):
            problem, hint = (str(text)[:300] for text in refusal)
            raise ConfigError(f"The inviter's node refused the request: {f'{problem} {hint}'!r}")

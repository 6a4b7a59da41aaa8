"""The HTTP client with which a ticket holder reaches the inviter's ticket server (see `ticket_server`)."""

import re
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

import httpx
import trio

from swarmp2p.common.http_client import UnusableProxyError, describe_network_error
from swarmp2p.common.http_proxies import proxy_failure_hint
from swarmp2p.common.http_responses import Response, ResponseTooLargeError, send_request
from swarmp2p.common.identity import Key
from swarmp2p.common.project_dir import TRAINING_SCRIPT_DIR
from swarmp2p.common.retries import RetryPolicy
from swarmp2p.control.chain.endpoint import WRONG_PEER_MESSAGE, MemberRpcProxyTransport, RpcProxyClientCredentials
from swarmp2p.control.chain.json_rpc import parse_retry_after
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MEMBERSHIP_OFFER_ROUTE,
    TICKET_PROTOCOL_REVISION,
    MembershipOffer,
    parse_ticket_message,
)

READ_TIMEOUT = 20.0
"""Seconds for which the ticket server may stay silent."""
MAX_RESPONSE_BYTES = FILE_DOWNLOAD_CHUNK_BYTES
"""The size limit for a response from the ticket server. The largest response is one piece of a file."""


class TicketClient:
    """An HTTP client of the inviter's server, whose addresses are in the invitation ticket `ticket`.

    It authenticates with `key`, and `stack` closes its connections.
    """

    def __init__(self, ticket: InvitationTicket, key: Key, stack: AsyncExitStack) -> None:
        self._proof = ticket_possession_hmac(ticket.secret, key.address)
        self._required_files = set() if ticket.for_device else {"model", TRAINING_SCRIPT_DIR}
        self._policy = RetryPolicy()
        self._ports = [
            MemberRpcProxyTransport(multiaddr, RpcProxyClientCredentials(key)) for multiaddr in ticket.multiaddrs
        ]
        for port in self._ports:
            stack.push_async_callback(port.aclose)

    async def ask(self, target: bytes, **fields: Any) -> bytes:
        """Post `fields` as JSON to the route `target` of the inviter's server, trying each of its addresses, and return
        the response body.

        Raises:
            PeerUnreachable: If no address answered, and a later retry may help. Its hint is set if the cause is known.
            ConfigError: If the inviter refused the request, or a retry cannot help.
        """
        await trio.sleep_until(self._policy.ready_at)
        failures, hints, is_permanent = [], [], True
        for port in [*self._ports]:
            server = httpx.URL(port.url).netloc.decode()
            try:
                response = await self._post(port, target, fields)
            except httpx.HTTPError as error:
                cause = "no answer" if isinstance(error, httpx.TimeoutException) else describe_network_error(error)
                is_permanent &= isinstance(error, UnusableProxyError)
                hints.append(proxy_failure_hint(cause, server))
            else:
                if response.status == 200:
                    self._ports.sort(key=lambda candidate: candidate is not port)
                    return response.body
                _raise_if_server_refused(response)
                is_permanent = False
                cause = "the inviter's node is not accepting invitation tickets at the moment"
                if response.status == 429:
                    self._policy.pause(parse_retry_after(response.headers, None))
                    cause = "rate limited by the inviter's node"
                    hints.append("Leave this command running. It retries automatically.")
            cause = re.sub(r"all (connection )?attempts[^,]*", "no connection", cause, flags=re.IGNORECASE)
            failures.append(f"{server} ({cause})")
        if failures and all(WRONG_PEER_MESSAGE in failure for failure in failures):
            raise ConfigError(
                f"The ticket is for another swarm than the one at {join_with_and(failures)}.",
                "Ask the inviter for a new ticket. Tickets stop working if the inviter's home directory is replaced.",
            )
        error_class = ConfigError if is_permanent else PeerUnreachable
        raise error_class(f"Could not reach the inviter at {join_with_and(failures)}.", next(filter(None, hints), ""))

    async def _post(self, port: MemberRpcProxyTransport, target: bytes, fields: dict[str, Any]) -> Response:
        started_at, timeout = trio.current_time(), self._policy.timeout(READ_TIMEOUT)
        request = httpx.Request(
            "POST",
            port.url.rstrip("/") + target.decode(),
            json=fields | {"proof": self._proof},
            extensions={"timeout": httpx.Timeout(timeout, connect=timeout / 4).as_dict()},
        )
        try:
            response = await send_request(port, request, MAX_RESPONSE_BYTES)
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
        join the swarm.
        """
        defaults: dict[str, Any] = {
            "yes": False,
            "agreement": None,
            "invitations": [],
            "can_validate": True,
            "revision": TICKET_PROTOCOL_REVISION,
        }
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
        return replace(offer, days=float(offer.days))


def _raise_if_server_refused(response: Response) -> None:
    """Raise ConfigError if the response is the ticket server's refusal, which is a JSON list of a problem and a hint."""
    with suppress(ValueError):
        if response.status in (400, 403) and isinstance(refusal := parse_untrusted_json(response.body), list):
            problem, hint = (str(text)[:300] for text in refusal)
            raise ConfigError(f"The inviter's node refused the request: {f'{problem} {hint}'!r}")

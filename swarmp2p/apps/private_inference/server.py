"""The member side of private inference, which accepts queries from allowed clients and computes with the listed
members.

The `client` module describes the messages between client and members. For each query, a member dials the members that
follow it in the party and sends `{link}`, a digest of everything on which they must agree.
"""

import hashlib
import json
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.apps.private_inference.channel import (
    MAX_BULK_DATA_MESSAGE_BYTES,
    AuthenticatedChannel,
    AuthenticatedChannelFactory,
)
from swarmp2p.apps.private_inference.coordinator import run_secure_computation
from swarmp2p.apps.private_inference.model_file import SecureInferenceModel
from swarmp2p.apps.private_inference.quotas import QUOTA_FILE, ClientQueryQuotaStore
from swarmp2p.apps.private_inference.secret_sharing import decode_shares
from swarmp2p.apps.private_inference.server_list import (
    MemberEndpoints,
    MemberEndpointsOrPath,
    collusion_threshold,
    parse_member_endpoints,
    read_training_member_node_addresses,
)
from swarmp2p.common.connection_limits import (
    MAX_NEW_CONNECTION_BURST,
    MAX_NEW_CONNECTIONS_PER_SECOND,
    RateLimiter,
    UnauthenticatedConnectionLimiter,
    get_remote_ip_for_rate_limiting,
)
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key, parse_address
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ConfigError, MessageRefused, NoAnswer, NotAMember, PeerUnreachable, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import (
    check_can_listen,
    format_host_port,
    host_and_port,
    parse_listen_address,
    tcp_multiaddr,
)

_log = logging.getLogger(__name__)

MAX_CONCURRENT_QUERIES, MAX_CONCURRENT_QUERIES_PER_CLIENT = 4, 2
"""The limits on concurrent queries in total and per client. Excess queries are rejected, because queuing could deadlock
members.
"""
MAX_NOT_YET_AUTHORIZED_CONNECTIONS = 48
"""The maximum number of connections that are not yet known to come from an allowed client or a member.

It is lower than the number of handshake threads, so that some of those stay free for outgoing connections.
"""
QUERY_SETUP_STEP_TIMEOUT = 30.0
"""Seconds allowed for each protocol step before the computation."""
MEMBERSHIP_REFRESH_INTERVAL = 60.0
"""Seconds between reads of the membership from the chain."""

QuotaUsageCallback = Callable[[Address, int, int], object]
"""A callback that receives a client's address, the number of records just deducted, and the number remaining."""


@dataclass(slots=True)
class _ActiveQuery:
    client: Address
    party: list[Address]
    records: int
    shape: list[int]
    digest: str
    links: dict[int, AuthenticatedChannel] = field(default_factory=dict)
    """The channels to the other members, by their indices in the party."""
    all_linked: trio.Event = field(default_factory=trio.Event)
    finished: trio.Event = field(default_factory=trio.Event)

    def add_link(self, channel: AuthenticatedChannel) -> None:
        self.links[self.party.index(channel.remote_address)] = channel
        if len(self.links) == len(self.party) - 1:
            self.all_linked.set()


class InferenceServer:
    """A member's server for private inference queries. Create it with `open_answerer`.

    Attributes:
        members: The listed members that are currently enrolled, with which this member computes.
        f: The number of colluding members that is tolerated. Each query is computed by 2f + 1 members.
        listens_on: The listening address, as "host:port".
    """

    def __init__(
        self,
        key: Key,
        model: SecureInferenceModel,
        endpoints: MemberEndpoints,
        f: int,
        quotas: ClientQueryQuotaStore,
        timeout: float,
        on_quota_spent: QuotaUsageCallback | None = None,
    ) -> None:
        self.members = set(endpoints)
        self.f = f
        self.listens_on = ""
        self._own_address = key.address
        self._connector = AuthenticatedChannelFactory(key)
        self._model_info, self._plan = model.offer, asdict(model.plan)
        self._endpoints = endpoints
        self._quotas = quotas
        self._timeout = timeout
        self._on_quota_spent = on_quota_spent
        self._queries: dict[str, _ActiveQuery] = {}
        self._unknown_connections = UnauthenticatedConnectionLimiter(MAX_NOT_YET_AUTHORIZED_CONNECTIONS)
        self._connection_rate = RateLimiter(MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST)

    async def handle_connection(self, stream: trio.SocketStream) -> None:
        """Serve one connection from a client or another member."""
        source = get_remote_ip_for_rate_limiting(stream.socket)
        with trio.CancelScope() as scope, self._unknown_connections.hold(source, scope.cancel):
            await self._connection_rate.wait(source)
            try:
                channel = await self._connector.accept(stream)
            except OSError as error:
                _log.debug("Could not accept an inference connection: %r", error)
                return
            if channel.remote_address in self._endpoints or channel.remote_address in self._quotas.limits:
                self._unknown_connections.release(scope.cancel)
                self._connection_rate.refund(source)
            await self._serve_and_report_errors(channel)
        if scope.cancelled_caught:
            _log.info(
                "Closed a connection from %s because the limit of %d connections from unknown clients was reached",
                source,
                MAX_NOT_YET_AUTHORIZED_CONNECTIONS,
            )

    async def _serve_and_report_errors(self, channel: AuthenticatedChannel) -> None:
        async with channel:
            try:
                with unwrapped():
                    await self._serve(channel)
                return
            except (NoAnswer, MessageRefused, PeerUnreachable, trio.TooSlowError) as error:
                reason = str(error) or "The member timed out waiting for the client or for another member."
                _log.info("Ended the inference session with 0x%s: %s", channel.remote_address.hex(), reason)
            except Exception:  # An unexpected error, such as a full disk, ends only this query.
                reason = "The member had an internal error. Its operator can find the details in its log."
                _log.exception("An inference request failed with an unexpected error")
            with trio.move_on_after(timeouts.scale_for_latency(timeouts.MESSAGE)), suppress(PeerUnreachable):
                await channel.send({"refused": reason})

    async def _serve(self, channel: AuthenticatedChannel) -> None:
        with trio.fail_after(timeouts.scale_for_latency(timeouts.HANDSHAKE)):
            greeting = await channel.receive()
        if "link" in greeting:
            await self._accept_link(channel, str(greeting["link"]))
            return
        if channel.remote_address not in self._quotas.limits:
            raise NoAnswer(
                "This member has not authorized you to request predictions.",
                f"Ask its operator to add --allow 0x{channel.remote_address.hex()}:RECORDS.",
            )
        if self._own_address not in self.members:
            raise NoAnswer("This inference server is no longer a member of the swarm.")
        remaining = await trio.to_thread.run_sync(self._quotas.remaining, channel.remote_address, time.time())
        with trio.fail_after(timeouts.scale_for_latency(QUERY_SETUP_STEP_TIMEOUT)):
            await channel.send({"offer": asdict(self._model_info), "f": self.f, "left": remaining})
            query = self._admit_query(channel.remote_address, await channel.receive())
        self._queries[query.digest] = query
        try:
            await self._run_query(channel, query)
        finally:
            del self._queries[query.digest]
            query.finished.set()

    def _admit_query(self, client: Address, request: Mapping[str, Any]) -> _ActiveQuery:
        """Validate a client's query against the model, the member list and the concurrency limits."""
        names, records, steps = request.get("party"), request.get("records"), request.get("steps")
        if not (
            isinstance(names, list)
            and type(records) is int
            and type(steps) is int
            and 0 < steps <= max(1, self._model_info.longest)
            and 0 < records <= self._model_info.max_records(steps)
        ):
            raise MessageRefused(
                "The prediction request is malformed or too large.", "Use the same swarmp2p version on both sides."
            )
        party = sorted(member for member in self.members if member.hex() in names)
        if (
            names != [member.hex() for member in party]
            or len(party) != 2 * self.f + 1
            or self._own_address not in party
        ):
            raise NoAnswer(
                f"This member only computes predictions in a group of {2 * self.f + 1} members from its own member list.",
                "Ask its operator for that list, and use it for your request.",
            )
        parameters = [client.hex(), str(request.get("nonce")), names, records, steps, asdict(self._model_info)]
        digest = hashlib.sha256(json.dumps(parameters).encode()).hexdigest()
        active_clients = [query.client for query in self._queries.values()]
        if (
            len(active_clients) >= MAX_CONCURRENT_QUERIES
            or active_clients.count(client) >= MAX_CONCURRENT_QUERIES_PER_CLIENT
            or digest in self._queries
        ):
            limit = (
                f"the limit is {MAX_CONCURRENT_QUERIES} at a time, and {MAX_CONCURRENT_QUERIES_PER_CLIENT} per client"
            )
            raise NoAnswer(f"The member is busy with other prediction requests: {limit}.", "Try again later.")
        return _ActiveQuery(client, party, records, self._model_info.shape(records, steps), digest)

    async def _run_query(self, client: AuthenticatedChannel, query: _ActiveQuery) -> None:
        """Serve one inference query: receive the client's secret-shared input, connect to the other members, charge the
        client's quota and compute.
        """
        with trio.fail_after(timeouts.scale_for_latency(QUERY_SETUP_STEP_TIMEOUT)):
            await client.send({"ready": True})
            shares = (await client.receive(MAX_BULK_DATA_MESSAGE_BYTES)).get("shares")
        decode_shares(shares, math.prod(query.shape))

        async def cancel_on_disconnect() -> None:
            with suppress(PeerUnreachable):
                await client.receive_bytes()
            nursery.cancel_scope.cancel()

        own_index = query.party.index(self._own_address)
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_disconnect)
            with trio.fail_after(timeouts.scale_for_latency(QUERY_SETUP_STEP_TIMEOUT)):
                for member in query.party[own_index + 1 :]:
                    nursery.start_soon(self._dial_link, member, query, stack)
                await query.all_linked.wait()
            await self._charge_quota(query)
            job = {"plan": self._plan, "shape": query.shape, "shares": shares}
            with trio.move_on_after(self._timeout):
                await run_secure_computation(job, own_index, query.links, client)
            raise NoAnswer(
                f"The computation exceeded the member's time limit of {self._timeout:g} seconds.",
                "Send fewer records per request.",
            )

    async def _dial_link(self, member: Address, query: _ActiveQuery, stack: AsyncExitStack) -> None:
        try:
            channel = await self._connector.connect(member, *self._endpoints[member])
            stack.push_async_callback(channel.aclose)
            await channel.send({"link": query.digest})
            await channel.receive()
        except SwarmError as error:
            raise NoAnswer(
                f"The member could not start the joint computation with member 0x{member.hex()}: {error}"
            ) from None
        query.add_link(channel)

    async def _accept_link(self, channel: AuthenticatedChannel, digest: str) -> None:
        query = self._queries.get(digest)
        if query is None or channel.remote_address not in query.party[: query.party.index(self._own_address)]:
            raise NoAnswer("The two members serve different models, or received different prediction requests.")
        await channel.send({"linked": True})
        if query.party.index(channel.remote_address) not in query.links:
            query.add_link(channel)
            await query.finished.wait()

    async def _charge_quota(self, query: _ActiveQuery) -> None:
        """Deduct a query's records from the client's quota before computing.

        A client that disconnects early may already have enough secret shares to reconstruct the prediction.
        """
        client, now = query.client, time.time()
        if not await trio.to_thread.run_sync(self._quotas.spend, client, query.records, self._model_info.model, now):
            raise NoAnswer(
                "The prediction request exceeds your remaining quota of records with this member.",
                "Ask the member's operator to raise your quota.",
            )
        if self._on_quota_spent is not None:
            self._on_quota_spent(
                client, query.records, await trio.to_thread.run_sync(self._quotas.remaining, client, now)
            )


@asynccontextmanager
async def open_answerer(
    manifest: str | Path,
    model: SecureInferenceModel,
    *,
    members: MemberEndpointsOrPath,
    askers: Mapping[str, int] | Mapping[Address, int],
    home: str | Path,
    days: float | None = None,
    listen: str | None = None,
    patience: float = 120.0,
    told: QuotaUsageCallback | None = None,
) -> AsyncIterator[InferenceServer]:
    """Serve private inference queries together with 2f other members, for the duration of the `async with` block.

    Here, f is the number of colluding members that the swarm tolerates. A peer may be running with the same home.

    Args:
        manifest: The path of the swarm's manifest, which determines f. Membership is read from its chain at the start
            and then every minute.
        model: The model to serve, as returned by `private_model`.
        members: The "host:port" of each serving member, including this one, by address. Alternatively, the path of a
            TOML file with this mapping.
        askers: The number of records that each allowed client may query, by address.
        home: The member's home, which holds its key and the quota counts.
        days: The number of days for which a queried record counts against the quota. By default it counts forever.
        listen: The "host:port" to listen on, if it differs from this member's entry in `members`.
        patience: The maximum time in seconds spent computing one query.
        told: A callback that receives a client's address, the number of records in its query, and its remaining quota.

    Yields:
        The running server.

    Raises:
        ConfigError: If an argument is invalid, `members` lacks this member, or the `inference` extra is not installed.
        NotAMember: If a listed address is not a member of the swarm.
        PortInUse: If the listening port is taken.
        ChainUnreachable: If no node of the chain responds.

    Example:
        ```python
        model = private_model("model.safetensors", "probabilities")
        quotas = {"0x70997970c51812dc3a010c7d01b50e0d17dc79c8": 100}
        async with open_answerer("swarm.toml", model, members="members.toml", askers=quotas, home="home"):
            await trio.sleep_forever()
        ```
    """
    require_trio("open_answerer")
    require_package_extra_installed("inference", "mpyc")
    loaded_manifest, key = load_manifest(manifest), key_of(expand_user(home))
    endpoints = parse_member_endpoints(members, collusion_threshold(loaded_manifest))
    if key.address not in endpoints:
        raise ConfigError(
            f"This member's address, 0x{key.address.hex()}, is missing from the list of members that serve predictions.",
            "Add this address to the list (--members), with this machine's host and port.",
        )
    limits = _validate_quotas(askers, days, patience)
    address = tcp_multiaddr(*endpoints[key.address]) if listen is None else parse_listen_address(listen)
    if non_members := endpoints.keys() - await read_training_member_node_addresses(loaded_manifest, key):
        raise NotAMember(
            f"0x{min(non_members).hex()} is not a member of this swarm.",
            "Remove the address from the list of members that serve predictions.",
        )
    check_can_listen(address)
    host, port = host_and_port(address)
    quotas = ClientQueryQuotaStore(
        expand_user(home) / QUOTA_FILE, loaded_manifest.contract, limits, (days or math.inf) * SECONDS_PER_DAY
    )
    with closing(quotas), timeouts.assume_round_trip_time(loaded_manifest.settings.round_trip), unwrapped():
        server = InferenceServer(key, model, endpoints, collusion_threshold(loaded_manifest), quotas, patience, told)
        async with trio.open_nursery() as nursery:
            listeners = await nursery.start(partial(trio.serve_tcp, server.handle_connection, port, host=host))
            for listener in listeners:
                exclude_descriptor_from_forks(listener.socket.fileno())
            server.listens_on = format_host_port(host, listeners[0].socket.getsockname()[1])
            nursery.start_soon(_track_membership, server, endpoints, loaded_manifest, key)
            yield server
            nursery.cancel_scope.cancel()


def _validate_quotas(
    clients: Mapping[str, int] | Mapping[Address, int], days: float | None, timeout: float
) -> dict[Address, int]:
    if not isinstance(clients, Mapping) or not clients or not all(type(n) is int and n > 0 for n in clients.values()):
        raise ConfigError(
            "The allowed inference clients (`askers`) are missing or have invalid quotas.",
            "Map each client's address to an integer quota of at least 1 record.",
        )
    for name, time_span in {"days": 1 if days is None else days, "patience": timeout}.items():
        if not time_span > 0:
            raise ConfigError(f"Invalid value for `{name}`: {time_span}.", "Pass a positive number.")
    return {parse_address(client): records for client, records in clients.items()}


async def _track_membership(server: InferenceServer, endpoints: MemberEndpoints, manifest: Manifest, key: Key) -> None:
    """Refresh the server's members periodically, so that it stops computing with those that have left or were expelled."""
    while True:
        await trio.sleep(MEMBERSHIP_REFRESH_INTERVAL)
        try:
            server.members = endpoints.keys() & await read_training_member_node_addresses(manifest, key)
        except SwarmError as error:
            _log.warning(
                "Could not refresh the member list from the blockchain, so the previous list stays in use: %s", error
            )

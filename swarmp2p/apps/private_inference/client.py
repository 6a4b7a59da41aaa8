"""The client side of private inference.

The client finds 2f + 1 members with the same model, sends them secret shares of its records, and combines their shares
of the result. Here, f is the number of colluding members to tolerate. The client exchanges the following JSON messages
with each member.

First, the client sends `{ask}`, and the member replies with `{offer, f, left}`: its `ModelInfo`, its value of f, and
the number of records left in the client's quota.

Second, the client sends `{party, records, steps, nonce}`, where `party` lists the computing members in the order of
their shares. The member replies with `{ready}`.

Third, the client sends `{shares}`. The members connect to each other, charge the quota and compute, and each replies
with `{shares}`.

Finally, the client disconnects. Disconnecting ends the query at any earlier point too.
"""

import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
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
from swarmp2p.apps.private_inference.encoding import Answer, EncodedQuery, decode_predictions, encode_query
from swarmp2p.apps.private_inference.model_info import ModelInfo
from swarmp2p.apps.private_inference.secret_sharing import (
    combine_shares,
    decode_shares,
    encode_shares,
    split_into_shares,
)
from swarmp2p.apps.private_inference.server_list import (
    MemberEndpoints,
    MemberEndpointsOrPath,
    collusion_threshold,
    parse_member_endpoints,
    read_training_member_node_addresses,
)
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import key_of, load_default_key
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import simplify_user_facing_errors, unwrapped
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ConfigError, MessageRefused, NoAnswer, NotAMember, SwarmError
from swarmp2p.core.types import Address

MODEL_INFO_REPLY_TIMEOUT = 10.0
"""Seconds that members have to describe their model."""


@simplify_user_facing_errors()
def ask(members: MemberEndpointsOrPath, records: Any, **options: Any) -> Answer:
    """Get predictions from a swarm's members without revealing the input records to them. This is the blocking version
    of `ask_async`.

    Args:
        members: The "host:port" of each serving member by address, or the path of a TOML file with this mapping.
        records: One or more records, in any form that `ask_async` accepts.
        **options: The keyword arguments of `ask_async`. Exactly one of `manifest` and `f` (the number of colluding
            members to tolerate) is required.

    Returns:
        The model's output for each record.

    Raises:
        ConfigError: If an argument is invalid, or the model does not accept the records.
        NoAnswer: If too few members are available and willing, or the query times out.
        NotAMember: If a listed address is not a member of the swarm.
        ChainUnreachable: If no node of the chain responds.

    Example:
        ```python
        answer = ask("members.toml", [[63, 1, 145]], manifest="swarm.toml")
        print(answer.probabilities)
        ```
    """
    return trio.run(partial(ask_async, members, records, **options))


async def ask_async(
    members: MemberEndpointsOrPath,
    records: Any,
    *,
    manifest: str | Path | None = None,
    f: int | None = None,
    home: str | Path | None = None,
    model: str | None = None,
    timeout: float = 150.0,
) -> Answer:
    """Get the predictions of the members' model for records that stay secret unless more than f members collude.

    Args:
        members: The "host:port" of each serving member by address, or the path of a TOML file with this mapping. The
            first 2f + 1 that respond do the computation.
        records: One or more records, as lists of numbers, mappings by column name, an array or a DataFrame. NaN and
            `None` are missing values. For a hidden Markov model, a record is a sequence of symbol indices of variable
            length.
        manifest: The path of the swarm's manifest. It determines f, and its chain is used to verify the members.
        f: The number of colluding members to tolerate, for use without a manifest. You must then make sure yourself
            that the addresses belong to different members.
        home: The directory with your key, whose address the members must have allowed. Defaults to the usual home.
        model: The CID that the model must have.
        timeout: The time limit for the whole query, in seconds.

    Returns:
        The model's output for each record.

    Raises:
        ConfigError: If an argument is invalid, or the model does not accept the records. No shares have been sent and
            no quota is used in that case.
        NoAnswer: If too few members are available and willing, or the query times out. The message gives each member's
            reason.
        NotAMember: If a listed address is not a member of the swarm.
        ChainUnreachable: If no node of the chain responds.
    """
    require_trio("ask_async")
    if (manifest is None) == (f is None):
        raise ConfigError(
            "Private inference requires either the swarm manifest or the number of tolerated colluding members "
            "(f), but not both.",
            "Pass --manifest swarm.toml to read that number from the swarm. If you cannot reach the swarm's "
            "blockchain, pass --colluders (`f=` in Python) instead.",
        )
    loaded_manifest = None if manifest is None else load_manifest(manifest)
    f = f if loaded_manifest is None else collusion_threshold(loaded_manifest)
    if not isinstance(f, int) or f < 1:
        raise ConfigError(
            f"Invalid number of tolerated colluding members (f): {f!r}.",
            "Pass an integer of at least 1. With 0, a single member would see your records unprotected.",
        )
    key = load_default_key() if home is None else key_of(expand_user(home))
    endpoints = parse_member_endpoints(members, f)
    with (
        timeouts.assume_round_trip_time(0.0 if loaded_manifest is None else loaded_manifest.settings.round_trip),
        trio.move_on_after(timeout),
    ):
        if loaded_manifest is not None and (
            non_members := endpoints.keys() - await read_training_member_node_addresses(loaded_manifest, key)
        ):
            raise NotAMember(
                f"0x{min(non_members).hex()} is not a member of this swarm.",
                "Remove the address from the list of members that serve predictions.",
            )
        with unwrapped():
            return await _run_query(key, endpoints, f, records, model)
    raise NoAnswer(
        f"The prediction request timed out after {timeout:g} seconds.", "Send fewer records, or increase the timeout."
    )


async def _run_query(key: Key, endpoints: MemberEndpoints, f: int, records: Any, model: str | None) -> Answer:
    async with AsyncExitStack() as stack:
        search = _InferenceServerFinder(AuthenticatedChannelFactory(key), stack, f, records, model)
        party = await search.find_party(endpoints)
        model_info, query = party.model_info, party.query
        names = [channel.remote_address.hex() for channel in party.channels]
        announcement = {"party": names, "records": query.records, "steps": query.steps, "nonce": secrets.token_hex(16)}

        async def announce(channel: AuthenticatedChannel) -> None:
            await channel.send(announcement)
            await channel.receive()

        async def exchange(channel: AuthenticatedChannel) -> list[int]:
            await channel.send({"shares": encode_shares(shares_by_member[channel.remote_address])})
            return decode_shares(
                (await channel.receive(MAX_BULK_DATA_MESSAGE_BYTES)).get("shares"), query.records * model_info.outputs
            )

        await _run_on_all_channels(party.channels, announce)
        shares_by_member = dict(
            zip(
                (channel.remote_address for channel in party.channels), split_into_shares(query.numbers, f), strict=True
            )
        )
        numbers = combine_shares(await _run_on_all_channels(party.channels, exchange), f)
    if numbers is None:
        raise NoAnswer(
            "The members returned inconsistent secret shares of the prediction.",
            "Notify the members' operators: at least one member is not following the protocol.",
        )
    return decode_predictions(numbers, model_info, list(shares_by_member))


async def _run_on_all_channels[ResultT](
    channels: Sequence[AuthenticatedChannel], action: Callable[[AuthenticatedChannel], Awaitable[ResultT]]
) -> list[ResultT]:
    """Run an action on all channels concurrently. Raise `NoAnswer` with the name of the first member that fails."""
    results: dict[Address, ResultT] = {}

    async def run_one(channel: AuthenticatedChannel) -> None:
        try:
            results[channel.remote_address] = await action(channel)
        except SwarmError as error:
            raise NoAnswer(f"No answer from 0x{channel.remote_address.hex()}: {error}") from None

    async with trio.open_nursery() as nursery:
        for channel in channels:
            nursery.start_soon(run_one, channel)
    return [results[channel.remote_address] for channel in channels]


@dataclass(frozen=True, slots=True)
class _InferenceServerGroup:
    model_info: ModelInfo
    query: EncodedQuery
    channels: list[AuthenticatedChannel]


class _InferenceServerFinder:
    """A search that contacts all members concurrently until 2f + 1 that serve the same model accept a private inference
    query.

    Here, f is the number of colluding members to tolerate. `stack` closes the channels.
    """

    def __init__(
        self, connector: AuthenticatedChannelFactory, stack: AsyncExitStack, f: int, records: Any, model: str | None
    ) -> None:
        self._connector = connector
        self._stack = stack
        self._f = f
        self._records = records
        self._model = model
        self._queries: dict[ModelInfo, EncodedQuery] = {}
        self._records_error: ConfigError | None = None
        """The reason why the records do not fit a member's model, if there is one."""
        self._willing: dict[ModelInfo, list[AuthenticatedChannel]] = defaultdict(list)
        self._status_by_member: dict[Address, str] = {}

    async def find_party(self, endpoints: MemberEndpoints) -> _InferenceServerGroup:
        """Return 2f + 1 members that serve the same model and accept the query, where f is the number of colluding
        members to tolerate.

        Raises:
            NoAnswer: If there are too few such members.
            ConfigError: If no member accepts the query and the records do not fit a member's model.
        """
        with trio.move_on_after(timeouts.scale_for_latency(MODEL_INFO_REPLY_TIMEOUT)) as search_scope:
            async with trio.open_nursery() as nursery:
                for member, (host, port) in endpoints.items():
                    nursery.start_soon(self._greet, member, host, port, search_scope)
        needed = 2 * self._f + 1
        for model_info, channels in self._willing.items():
            if len(channels) >= needed:
                return _InferenceServerGroup(
                    model_info,
                    self._queries[model_info],
                    sorted(channels[:needed], key=lambda channel: channel.remote_address),
                )
        if self._records_error is not None and not self._willing:
            raise self._records_error
        reasons = " ".join(
            f"0x{member.hex()}: {self._status_by_member.get(member, 'The member did not respond.')}"
            for member in endpoints
        )
        raise NoAnswer(
            f"Private inference needs {needed} available members that serve the same model with the same options. {reasons}"
        )

    async def _greet(self, member: Address, host: str, port: int, search_scope: trio.CancelScope) -> None:
        try:
            channel = await self._connector.connect(member, host, port)
            self._stack.push_async_callback(channel.aclose)
            await channel.send({"ask": True})
            model_info = self._check_greeting(await channel.receive(MAX_BULK_DATA_MESSAGE_BYTES))
        except SwarmError as error:
            self._status_by_member[member] = str(error)
            self._records_error = error if isinstance(error, ConfigError) else self._records_error
            return
        self._status_by_member[member] = (
            f"The member is available and serves {model_info.output} from model {model_info.model} "
            f"(configuration hash {model_info.plan[:8]})."
        )
        self._willing[model_info].append(channel)
        if len(self._willing[model_info]) > 2 * self._f:
            search_scope.cancel()

    def _check_greeting(self, greeting: dict[str, Any]) -> ModelInfo:
        model_info, f, remaining_quota = (
            ModelInfo.from_message(greeting.get("offer")),
            greeting.get("f"),
            greeting.get("left"),
        )
        if not (isinstance(f, int) and isinstance(remaining_quota, int)):
            raise MessageRefused(
                "The inference server sent a malformed greeting.", "Use the same swarmp2p version on both sides."
            )
        if f != self._f:
            raise NoAnswer(f"The member tolerates f = {f} colluding members, but the request uses f = {self._f}.")
        if self._model not in (None, model_info.model):
            raise NoAnswer(f"The member serves the model {model_info.model}, not the requested one.")
        if model_info not in self._queries:
            self._queries[model_info] = encode_query(self._records, model_info)
        if self._queries[model_info].records > remaining_quota:
            unit = "record" if remaining_quota == 1 else "records"
            raise NoAnswer(f"Your remaining quota with this member is only {remaining_quota} {unit}.")
        return model_info

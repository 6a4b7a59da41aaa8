"""The client that a peer uses to read and call the swarm contract on any EVM chain."""

from collections.abc import Collection, Sequence
from dataclasses import astuple, dataclass, replace
from functools import partial
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.abi_codec import decode_contract_state, load_compiled_contract, swarm_config_to_abi_tuple
from swarmp2p.control.chain.accounts import PrivateKeyOrSigningAccount
from swarmp2p.control.chain.block_numbers import BlockHeightTracker, ContractStateReader
from swarmp2p.control.chain.contract_client import ContractClient
from swarmp2p.control.chain.deployment import (
    DeployedContractAddressAndTx,
    contract_creation_code,
    deploy_contract,
    verify_deployment,
)
from swarmp2p.control.chain.fees import add_gas_margin
from swarmp2p.control.chain.history import (
    decode_logs_without_calls,
    get_swarm_event_topics,
    logs_to_event_records,
    read_logs,
)
from swarmp2p.control.chain.interface import Receipt, RoundResult, TransactionJournal
from swarmp2p.control.chain.json_rpc import Json, JsonRpcResponseError, from_hex, is_hex_data, to_hex
from swarmp2p.control.chain.log_queries import ENROLLMENT_LOGS, build_update_count_query
from swarmp2p.control.chain.log_scan import LogScanner
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.contract_events import Enrolled, KeyNamed, Reported, SwarmContractEvent, Updated
from swarmp2p.core.errors import ConfigError, SwarmError, TransactionFailed, WrongChain
from swarmp2p.core.messages import Attestation, Invite, Signed, Vote
from swarmp2p.core.pacing import DEADLINE_MARGIN_FRACTION_OF_GRACE
from swarmp2p.core.swarm_size import is_sparse_size
from swarmp2p.core.types import Address, Bitmap, Digest, Status, ValidationReportFlag

MAX_MULTIADDR_BYTES = 256
"""The maximum size in bytes of a member's multiaddrs, joined by newlines."""
EVENTS_FORCING_STATE_REFRESH = (
    "Opened",
    "Sealed",
    "Joined",
    "Extended",
    "Stopped",
    "RolledBack",
    "Left",
    "Expelled",
    "KeyNamed",
)
"""The events that make a peer in a sparse swarm read the state immediately.

Most other events, such as updates, occur once per member.
"""
MAX_STATE_LAG_SECONDS_PER_MEMBER = 0.1
"""Seconds per member by which a peer may learn of non-urgent state changes late.

The state grows with the number of members, so this delay keeps the amount read per second constant.
"""


@dataclass(frozen=True)
class _StateRefreshPolicy:
    """The conditions for reading the state again: immediately after a log in `topics`, or after `lag` seconds for any
    block.
    """

    topics: Sequence[bytes]
    lag: float

    def to_embedded_filter(self, account: Address) -> Json:
        return {"seconds": self.lag, "topics": [*map(to_hex, self.topics)], "from": to_hex(account)}


COMBINED_SCORES_MARK = b"scores/2"
"""The start of the random salt of a contract whose members may choose the best model by their combined score.

It counts only for terms without the key `best_model`.
"""


class SwarmContract(ContractClient):
    """A client for one swarm's contract, which implements `Control`.

    Methods that query the chain raise `ChainUnreachable` if no node responds. Methods that send a transaction raise
    `TransactionFailed` if the contract rejects it.

    Args:
        rpc: The RPC client for the swarm's chain. The caller remains responsible for closing it.
        address: The address of the contract.
        secret: The 32-byte private key or the account that signs transactions.
        journal: The journal that stores transactions before they are sent. A short-lived tool can pass `None`.
    """

    _name = "Swarm"

    def __init__(
        self,
        rpc: RpcClient,
        address: Address,
        secret: PrivateKeyOrSigningAccount,
        journal: TransactionJournal | None = None,
    ) -> None:
        super().__init__(rpc, address, secret, journal)
        self._decoded_cache: tuple[bytes, View] | None = None
        self._newest_view: View | None = None
        self._height_tracker = BlockHeightTracker()
        self.numbers = ContractStateReader(rpc, self._state_at)
        """The state reader, which corrects block numbers on rollups whose contracts see the parent chain's numbers."""
        self.scanner = LogScanner(rpc, address)
        """The reader of the whole history for `enrolments` and `count_updates`."""
        self._domain: bytes | None = None
        self._grace: int | None = None
        self._poll_requested = False
        """Whether `look` has asked for the state to be read immediately."""
        self.has_strict_votes = True
        """Whether the swarm was founded with the strict rule for the best model. `check_creation` finds that out."""

    # Reading

    async def check(self, manifest: Digest | None = None) -> Config:
        """Check that the address holds a swarm contract, and return its configuration.

        Args:
            manifest: The hash of the configuration (the manifest) with which the swarm must have been created, or
                `None` to accept any.

        Returns:
            The swarm's configuration.

        Raises:
            WrongChain: If there is no swarm contract, or it was founded with another manifest.
        """
        config = await self.config()
        if manifest is not None and config.manifest != manifest:
            raise WrongChain(
                f"The contract {to_hex(self.address)} was created with a different swarm manifest (swarm.toml).",
                "Use the unmodified swarm.toml that `swarmp2p found` wrote for this contract.",
            )
        return config

    async def check_creation(self, config: Config, transaction: bytes) -> None:
        """Verify that a transaction deployed this contract as a released version with the given configuration.

        Reading the configuration is not enough, because a different contract could give the same responses.

        Args:
            config: The expected configuration.
            transaction: The hash of the deployment transaction.

        Raises:
            WrongChain: If the transaction deployed something else, or no node has it.
            ConfigError: If `transaction` is empty.
        """
        deployed_config = replace(config, contracts=await self.version())
        compiled, description = await self._artifact(), "the swarm contract specified in swarm.toml"
        # From version 3 on, a random salt follows the offset of the configuration, which takes one word.
        salt_offset = len(compiled.bytecode) + 32 if deployed_config.contracts > 2 else None
        salt_args = () if salt_offset is None else (bytes(32),)
        creation = contract_creation_code(compiled, swarm_config_to_abi_tuple(deployed_config), *salt_args)
        salt = await verify_deployment(self.rpc, self.address, transaction, creation, description, salt_offset)
        self.has_strict_votes = not salt.startswith(COMBINED_SCORES_MARK)

    @property
    def notices_at_once(self) -> bool:
        """Whether new blocks are noticed immediately, because the node supports long polling."""
        return self.rpc.long_polls

    async def config(self) -> Config:
        """Return the swarm's immutable configuration."""
        return Config(**await self._read_fields("config"), contracts=await self.version())

    async def domain(self) -> bytes:
        """Return the contract's 32-byte EIP-712 domain separator."""
        if self._domain is None:
            (self._domain,) = await self._read("domainSeparator")
        assert self._domain is not None
        return self._domain

    async def state(self) -> View:
        """Return the contract's state at the latest block.

        The same object is returned as long as nothing has changed. A state from an older block than the previous one is
        returned only if no node has offered a newer one for a while.
        """
        view = await self._read_latest_state()
        if not self._height_tracker.accept(view.block_number, trio.current_time()):
            if await self.rpc.nodes.move_to_highest():
                view = await self._read_latest_state()
            if (
                not self._height_tracker.accept(view.block_number, trio.current_time())
                and self._newest_view is not None
            ):
                return self._newest_view
        self._newest_view = view
        return view

    async def _read_latest_state(self) -> View:
        try:
            return await self.numbers.latest()
        except (TransactionFailed, WrongChain):
            # The node may lag so far behind that the contract does not exist there yet.
            self.rpc.nodes.pass_over()
            raise

    async def _state_at(self, block: str) -> View:
        return await self._decode_state_cached(await self._read_raw("state", block=block))

    async def _decode_state_cached(self, output: bytes) -> View:
        if self._decoded_cache is None or self._decoded_cache[0] != output:
            self._decoded_cache = (output, decode_contract_state(output, await self.version()))
        return self._decoded_cache[1]

    async def wait_for_change(self, seen: View | None, timeout: float) -> View:
        """Wait until the contract's state differs from `seen`. A new block alone does not count as a change.

        In a sparse swarm, changes that are not in `EVENTS_FORCING_STATE_REFRESH` are noticed slightly later.

        Args:
            seen: The last known state, or `None` to return the current state immediately.
            timeout: The maximum time to wait, in seconds.

        Returns:
            The changed state, or the unchanged state after the timeout.
        """
        deadline = trio.current_time() + timeout
        if (
            seen is not None and seen is self._newest_view
        ):  # This state was just read, so wait for the next block first.
            view = await self._next_state(seen, timeout)
        else:
            view = await self.state()
        while (
            seen is not None
            and states_equal_ignoring_block(view, seen)
            and (remaining := deadline - trio.current_time()) > 0
        ):
            view = await self._next_state(view, remaining)
        return view

    async def _next_state(self, last: View, timeout: float) -> View:
        """Return the contract's state after the next block that calls for reading it again, or after `timeout` seconds."""
        policy = await self._refresh_policy(last)
        if self.numbers.uses_parent_numbers is False:
            call, block_filter = await self._build_call("state"), policy and policy.to_embedded_filter(self.account)
            output = await self.rpc.call_at_next_block(
                last.block_number, timeout, "eth_call", call, "latest", only=block_filter
            )
            if is_hex_data(output) and len(output) > 2:
                view = await self._decode_state_cached(from_hex(output))
                if self._height_tracker.accept(view.block_number, trio.current_time()):
                    self._newest_view = view
                    return view
        if policy is None:
            await self.rpc.wait_for_block(last.block_number, timeout, is_latest=True)
        else:
            await self._wait_until_refresh_due(policy, last.block_number, timeout)
        return await self.state()

    async def _refresh_policy(self, last: View) -> _StateRefreshPolicy | None:
        """Return the conditions under which a peer in a sparse swarm reads the contract's state again, or `None` if the
        swarm is small enough to read it after every block.
        """
        if not is_sparse_size(len(last.members)):
            return None
        if self._grace is None:
            self._grace = (await self.config()).grace
        events = (await self._artifact()).events
        # A member that is training must learn in time when the others will continue without it.
        lag = min(
            timeouts.scale_for_load(len(last.members) * MAX_STATE_LAG_SECONDS_PER_MEMBER),
            self._grace * DEADLINE_MARGIN_FRACTION_OF_GRACE,
        )
        return _StateRefreshPolicy([events[name].topic for name in EVENTS_FORCING_STATE_REFRESH if name in events], lag)

    async def _wait_until_refresh_due(self, policy: _StateRefreshPolicy, seen_block: int, timeout: float) -> None:
        """Wait until the policy calls for reading the state again, or for `timeout` seconds."""
        started_at = trio.current_time()
        deadline = started_at + timeout
        while not self._poll_requested and (remaining := deadline - trio.current_time()) > 0:
            number = await self.rpc.wait_for_block(seen_block, remaining, is_latest=True)
            try:
                if number <= seen_block or await read_logs(
                    self.rpc, self.address, policy.topics, seen_block + 1, number
                ):
                    break
            except JsonRpcResponseError:  # Not all nodes serve logs.
                break
            seen_block, deadline = number, min(deadline, started_at + policy.lag)
        self._poll_requested = False

    def look(self) -> None:
        """Make a running `wait_for_change` poll the chain immediately."""
        self._poll_requested = True
        self.rpc.look()

    async def result(self, round_: int) -> RoundResult:
        """Read the outcome that the contract has recorded for a training round, including the hash of its merged model.

        Args:
            round_: The round number.

        Returns:
            The round's result. Its `merged` digest is `NO_DIGEST` if the round has not been merged.
        """
        (values,) = await self._read("result", round_)
        return RoundResult(*values)

    async def results(self, rounds: Sequence[int]) -> dict[int, RoundResult]:
        """Read the results of several rounds in batches. A result does not change once its round is over.

        Args:
            rounds: The round numbers.

        Returns:
            The results by round number.
        """
        outputs = await self._read_batch("result", rounds)
        return {round_: RoundResult(*values) for round_, values in zip(rounds, outputs, strict=True)}

    async def addresses(self) -> dict[Address, tuple[str, ...]]:
        """Return the multiaddrs of every member that has a slot in the contract's member list, for bootstrapping
        connections. They are not validated here.
        """
        return await self.addresses_of([member.address for member in (await self.state()).members])

    async def addresses_of(self, members: Sequence[Address]) -> dict[Address, tuple[str, ...]]:
        """Read the multiaddrs of some members, which costs the node one call each.

        Args:
            members: The members' accounts.

        Returns:
            The multiaddrs by account. They are not validated here.
        """
        texts = await self._read_batch("addressesOf", members)
        return {
            member: tuple(line for line in text.decode("utf-8", "replace").split("\n") if line)
            for member, text in zip(members, texts, strict=True)
        }

    # Transactions

    async def enrol(self, invite: Invite, signatures: Sequence[bytes], addresses: Sequence[str]) -> Receipt:
        """Join the swarm with an invitation (protocol section 4).

        Args:
            invite: The content that the inviters signed: the invitee and the conditions of its membership.
            signatures: The inviters' signatures.
            addresses: The multiaddrs at which this member can be reached.

        Returns:
            The transaction's receipt.

        Raises:
            ConfigError: If the multiaddrs exceed the contract's size limit.
        """
        return await self._send_with_content_hash(
            f"enrol:{invite.term}", "enrol", astuple(invite), list(signatures), _encode_multiaddrs(addresses)
        )

    async def name_key(self, key: Address, consent: bytes) -> Receipt:
        """Register a node key: a separate key that from now on signs training messages and authenticates connections on
        behalf of this account, its owner (protocol section 4).

        An owner can do this before enrolling.

        Args:
            key: The address of the node key, which must never have been a member's.
            consent: The node key's signature of a `NodeKey` message that names this owner.

        Returns:
            The transaction's receipt.
        """
        return await self._send(f"key:{key.hex()}", "nameKey", key, consent)

    async def set_addresses(self, addresses: Sequence[str]) -> Receipt:
        """Publish the multiaddrs at which this member can be reached.

        Args:
            addresses: The multiaddrs, which replace the previous ones.

        Returns:
            The transaction's receipt.

        Raises:
            ConfigError: If the multiaddrs exceed the contract's size limit.
        """
        encoded = _encode_multiaddrs(addresses)
        return await self._send(f"addresses:{encoded.hex()}", "setAddresses", encoded)

    async def ready(self) -> Receipt:
        """Change this member's status from `IDLE` to `ACTIVE`, so that training rounds wait for its updates, and return
        the transaction's receipt.
        """
        return await self._send("ready", "ready")

    async def submit_update(
        self, round_: int, digest: Digest, weight: int, metric: int, flags: ValidationReportFlag
    ) -> Receipt:
        """Record the hash of this member's model update for a round, together with its validation result for the latest
        merged model (the head).

        Args:
            round_: The round number.
            digest: The digest of the update file.
            weight: The weight of the update in the merge.
            metric: The head model's validation metric, as a fixed-point number with six decimals.
            flags: The `ValidationReportFlag` bits, such as whether the model improved or reached the target.

        Returns:
            The receipt, whose `sealed` field tells whether this submission closed the round to further updates.
        """
        receipt = await self._send_recurring(
            f"submit:{round_}", "submitUpdate", round_, digest, weight, metric, int(flags)
        )
        return replace(receipt, sealed=(await self._artifact()).events["Sealed"].topic in receipt.topics)

    async def advance(self, idle: Sequence[int] = ()) -> Receipt:
        """Mark absent members as `IDLE`, so that rounds no longer wait for them, and move the training round to its
        next phase if that is due.

        Args:
            idle: The indices of the members that have missed too many rounds or whose membership has expired.

        Returns:
            The transaction's receipt.
        """
        return await self._send_due("advance", "advance", sorted(idle))

    async def finalize(
        self, round_: int, excluded: Bitmap, merged: Digest, slices: Sequence[Digest], signatures: Sequence[Signed]
    ) -> Receipt:
        """Record the hash of a round's merged model, together with the members' signatures that confirm it
        (attestations).

        Args:
            round_: The round number.
            excluded: The bitmap of members whose updates were left out of the merge.
            merged: The digest of the merged model. `NO_DIGEST` without slices aborts the round.
            slices: The digest of each slice (range of chunks) of the merged model.
            signatures: The signed attestations, in any order.

        Returns:
            The transaction's receipt.

        Raises:
            TypeError: If a signed message is not an attestation.
        """
        entries = []
        for signed in sorted(signatures, key=lambda signed: signed.signer):
            if not isinstance(signed.body, Attestation):
                raise TypeError("finalize() requires every entry of `signatures` to be a signed `Attestation`")
            entries.append((signed.body.mask, signed.signature))
        return await self._send_recurring(
            f"finalize:{round_}", "finalize", round_, excluded, merged, list(slices), entries
        )

    async def member(self, account: Address) -> Member:
        """Look up a member, including one that has left or was expelled.

        Args:
            account: The address of the member's main account (its owner) or of its node's signing key.

        Returns:
            The member. An account that never enrolled has status `NONE` and membership term number 0.
        """
        fields = await self._read_fields("memberOf", account)
        fields = fields | {"status": Status(fields["status"])}
        return Member(**fields)

    async def owner_of(self, key: Address) -> Address:
        """Look up the member account (the owner) on whose behalf a node's current or former signing key (a node key)
        signs.

        Args:
            key: The address of the node key.

        Returns:
            The owner's address, or `key` itself if it was never registered as a node key.
        """
        if await self.version() == 1:
            return key
        (owner,) = await self._read("ownerOf", key)
        return from_hex(owner)

    async def enrolments(self, transaction: bytes = b"") -> tuple[SwarmContractEvent, ...]:
        """Read all events since the contract's deployment in which a member joined or registered a signing key for its
        node.

        Args:
            transaction: The hash of the deployment transaction, which saves many requests on a long chain.

        Returns:
            The `Enrolled` and `KeyNamed` records in chain order.
        """
        logs = await self.scanner.summarize(ENROLLMENT_LOGS, transaction)
        return tuple(await logs_to_event_records(self.rpc, self.address, logs))

    async def reports(self, first: int, last: int) -> tuple[Updated | Reported, ...]:
        """Read the model validation results that members recorded in a range of blocks.

        Args:
            first: The first block number.
            last: The last block number, inclusive.

        Returns:
            The `Updated` events, which carry a result for the latest merged model, and the `Reported` events from after
            the swarm stopped.
        """
        records = await self.records(("Updated", "Reported"), first, last)
        return tuple(record for record in records if isinstance(record, Updated | Reported))

    async def records(self, events: Collection[str], first: int, last: int) -> list[SwarmContractEvent]:
        """Read and decode the contract's events with the given names in a range of blocks, without looking up block
        timestamps.

        Args:
            events: The names of the events.
            first: The first block number.
            last: The last block number, inclusive.

        Returns:
            The decoded events in chain order, with timestamps of 0.
        """
        logs = await read_logs(self.rpc, self.address, get_swarm_event_topics(events), first, last)
        times = dict.fromkeys((log["blockNumber"] for log in logs), 0)
        return await logs_to_event_records(self.rpc, self.address, logs, times=times)

    async def count_updates(self, member: Address, transaction: bytes = b"", *, masked: bool = False) -> int:
        """Count the distinct model updates that a member has recorded on the chain.

        An update that was submitted again after a failed round counts once.

        Args:
            member: The address of the member.
            transaction: The hash of the deployment transaction, which saves many requests on a long chain.
            masked: Whether the swarm uses secure aggregation. Members then submit keys in one round and masked updates
                in the next, and the keys are not counted.

        Returns:
            The number of distinct updates.
        """
        query = build_update_count_query(member, masked=masked)
        summary = await self.scanner.summarize(query, transaction, partial(self._find_arrival, member, transaction))
        return int(summary["count"])

    async def _find_arrival(self, key: Address, transaction: bytes, latest: int) -> int:
        """Return a block before which a key has submitted nothing, so that a newcomer does not read old rounds."""
        logs = await self.scanner.summarize(ENROLLMENT_LOGS, transaction)
        for log, event in zip(logs, decode_logs_without_calls(logs), strict=True):
            if (isinstance(event, Enrolled) and event.address == key) or (
                isinstance(event, KeyNamed) and event.key == key
            ):
                return int(log["blockNumber"], 16)
        return 0 if (await self.member(key)).term else latest

    async def reopenings(self) -> int:
        """Return the number of times that the members have voted to resume training after the swarm had stopped."""
        if await self.version() == 1:
            return 0
        count = 0
        while (await self._read("reopening", count))[0]:
            count += 1
        return count

    async def leave(self) -> Receipt:
        """End this account's membership, and return the receipt."""
        return await self._send("leave", "leave")

    async def execute(self, vote: Vote, signatures: Sequence[bytes]) -> Receipt:
        """Execute a vote that enough voters have signed. Any account may send it.

        Args:
            vote: The decision to execute.
            signatures: The voters' signatures.

        Returns:
            The transaction's receipt.
        """
        return await self._send_with_content_hash(f"vote:{vote.ballot}", "execute", astuple(vote), list(signatures))

    async def stop_abandoned(self) -> Receipt:
        """Stop a swarm that has produced no merged model for `abandon_after` seconds, and return the transaction's
        receipt.
        """
        return await self._send_due("stop", "stopAbandoned", too_early="NotAbandoned")

    async def report(self, metric: int, flags: ValidationReportFlag) -> Receipt:
        """Record this member's validation result for the final merged model after the swarm has stopped.

        Args:
            metric: The validation metric, as a fixed-point number with six decimals.
            flags: The `ValidationReportFlag` bits, such as whether the model improved or reached the target.

        Returns:
            The transaction's receipt.
        """
        return await self._send("report", "report", metric, int(flags))

    async def resend_pending(self) -> None:
        """Resend the journaled transactions that may not have been mined before a restart."""
        await self._sender.resend_pending()

    # Helpers

    async def _send_recurring(self, intent: str, name: str, *arguments: Any) -> Receipt:
        """Send a transaction that recurs in every training round.

        An external node is asked for a gas estimate each time, which also reveals whether the call would fail. The
        library's own nodes would then execute the call twice while all members wait, and gas costs do not matter there.
        They therefore get a limit from the previous call's receipt or estimate, unless that call failed.
        """
        data = (await self._abi_function(name)).encode(*arguments)
        function, limits = (self.address, data[:4]), self._sender.estimated_limits
        gas = limits.get(function) if self.rpc.has_swarm_methods else None
        try:
            receipt = await self._sender.send(intent, self.address, data, gas=gas, is_watched=True)
        except TransactionFailed:
            limits.pop(function, None)
            raise
        limits[function] = add_gas_margin(receipt.gas_used)
        return receipt

    async def _send_with_content_hash(self, intent: str, name: str, *arguments: Any) -> Receipt:
        """Send a transaction whose label in the crash recovery journal (its intent) includes a hash of its calldata, so
        that a saved transaction with other data is not resent in its place.
        """
        content = keccak256((await self._abi_function(name)).encode(*arguments))[:8].hex()
        return await self._send(f"{intent}:{content}", name, *arguments)

    def _read_error(self, name: str, error: JsonRpcResponseError | None) -> SwarmError:
        if error is not None:
            return self._sender.rejection_error(error)
        return WrongChain(
            f"No swarm contract found at this address: {name}() returned no data.",
            "Check the contract's address and the RPC URL.",
        )


async def deploy_swarm_contract(
    rpc: RpcClient,
    secret: PrivateKeyOrSigningAccount,
    config: Config,
    journal: TransactionJournal | None = None,
    *,
    marks_salt: bool = True,
) -> DeployedContractAddressAndTx:
    """Deploy the contract of a new swarm. `marks_salt` is for stored terms, which lack the key `best_model`.

    Raises:
        TransactionFailed: If the constructor rejects the configuration.
    """
    return await deploy_contract(
        rpc,
        secret,
        "Swarm",
        load_compiled_contract("Swarm", config.contracts),
        journal,
        swarm_config_to_abi_tuple(config),
        salt_prefix=COMBINED_SCORES_MARK if marks_salt else b"",
    )


def states_equal_ignoring_block(view: View, seen: View) -> bool:
    return replace(view, block_number=seen.block_number, block_timestamp=seen.block_timestamp) == seen


def _encode_multiaddrs(addresses: Sequence[str]) -> bytes:
    joined = "\n".join(addresses).encode()
    if len(joined) > MAX_MULTIADDR_BYTES:
        raise ConfigError(
            f"The announced network addresses take {len(joined)} bytes, but the contract stores at most "
            f"{MAX_MULTIADDR_BYTES}.",
            "Announce fewer addresses.",
        )
    return joined

"""The client for the delegate contract (contracts/delegate/SwarmDelegateV2.sol).

The outer swarm invites this contract, and the contract determines the speaker: the member that represents the inner
swarm in the outer one.
"""

import json
import logging
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import key_of
from swarmp2p.control.chain.abi_codec import Artefact, parse_artefact
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.contract_client import ContractClient
from swarmp2p.control.chain.deployment import deploy_contract
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.fees import gwei_to_wei
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.control.chain.json_rpc import from_hex, is_hex_data, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import TransactionFailed, WrongChain
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import Address, Digest, Phase, Status
from swarmp2p.peer.nested.outer_swarm import compute_inner_rounds_per_outer_round, require_nestable_swarms
from swarmp2p.peer.options import parse_integer_option

_log = logging.getLogger(__name__)

OUTER_MEMBERSHIP_CONTRACT_NAME = "SwarmDelegateV2"
"""The contract that new delegates use."""
LEGACY_OUTER_MEMBERSHIP_CONTRACT_NAME = "SwarmDelegate"
"""The contract of version 1, which stored swarms may have. It has the same interface, so one client drives both."""


@cache
def _load_contract(name: str = OUTER_MEMBERSHIP_CONTRACT_NAME) -> tuple[Artefact, bytes]:
    """Load a compiled delegate contract, through which one swarm is a member of another, and return it with the
    bytecode that it has once it is deployed.
    """
    text = resources.files("swarmp2p.peer.nested").joinpath(f"{name}.json").read_text()
    compiled = parse_artefact(text)
    return compiled, compiled.bytecode[-json.loads(text)["deployed_size"] :]


@dataclass(frozen=True, slots=True)
class OuterMembershipContractState:
    """The state of a delegate (the contract through which an inner swarm is one member of an outer swarm), as its
    `seat()` function returns it.

    `model` is the outer model from which the inner swarm trains, or `NO_DIGEST` if there is none yet. The fields from
    `head_round` to `best_round` describe the outer swarm when that model was its latest. The fields from `round` on
    describe the outer swarm now, and the delegate's membership in it.
    """

    inner: Address
    outer: Address
    rounds: int
    """The number of inner merges between two outer ones."""
    term: int
    """The number of times that the speaker has been replaced."""
    speaker: Address
    """The address of the speaker's node key in the inner swarm."""
    model: Digest
    head_round: int
    merged_rounds: int
    max_rounds: int
    included: int
    best: Digest
    best_round: int
    begun_at: int
    """The inner swarm's number of merged rounds when it started training from `model`."""
    round: int
    phase: Phase
    key: Address
    status: Status
    enrolments: int
    expires: int
    last_round: int


class OuterMembershipContractClient(ContractClient):
    """A client for the delegate, the contract through which an inner swarm is one member of an outer swarm. It signs
    with the key of an inner member's peer, and takes `ContractClient`'s arguments.
    """

    _name = "Swarm"  # The delegate passes on the errors of the swarm contract.

    async def _artifact(self) -> Artefact:
        return _load_contract()[0]

    async def check(self, inner: Manifest, outer: Manifest) -> OuterMembershipContractState:
        """Verify that this contract is the one through which the swarm `inner` is a member of the swarm `outer` (its
        delegate), and return its state.

        Raises:
            WrongChain: If the contract is not a delegate, or belongs to other swarms.
            ConfigError: If the two swarms are incompatible.
        """
        address, hint = (
            to_hex(self.address),
            "Ask the outer swarm to invite the address printed by `swarmp2p delegate new`.",
        )
        code = from_hex(await self.rpc.call("eth_getCode", address, "latest", usable=is_hex_data))
        is_legacy = code == _load_contract(LEGACY_OUTER_MEMBERSHIP_CONTRACT_NAME)[1]
        if not is_legacy and code != _load_contract()[1]:
            raise WrongChain(
                f"The outer swarm's invitation is for the address {address}, which is not a contract that can "
                f"represent an inner swarm.",
                hint,
            )
        seat = await self.seat()
        if (seat.inner, seat.outer) != (inner.contract, outer.contract):
            raise WrongChain(
                f"The contract {address} does not link the inner swarm {inner.name!r} to the outer swarm "
                f"{outer.name!r}. It links two swarms with the addresses {to_hex(seat.inner)} (inner) and "
                f"{to_hex(seat.outer)} (outer).",
                hint,
            )
        require_nestable_swarms(inner, outer, seat.rounds)
        if is_legacy and inner.f:
            _log.warning(
                "The contract %s, which links this swarm to the outer swarm, is outdated: it is a version 1 "
                "contract. One member represents this swarm in the outer swarm, and version 1 lets a dishonest "
                "representative avoid being replaced. Deploy a new contract with `swarmp2p delegate new`, and "
                "ask the outer swarm to invite the new contract.",
                address,
            )
        return seat

    async def seat(self) -> OuterMembershipContractState:
        """Read the current state of this contract, through which an inner swarm is a member of an outer swarm, such as
        who represents the inner swarm and which outer model it trains from.
        """
        values = await self._read_fields("seat")
        values = values | {"phase": Phase(values["phase"]), "status": Status(values["status"])}
        return OuterMembershipContractState(**values)

    async def enrol(self, invite: Invite, signatures: Sequence[bytes]) -> None:
        """Enroll the delegate in the outer swarm, or renew its membership. Only the speaker may call this."""
        await self._send(self._intent("enrol", invite.term), "enrol", astuple(invite), list(signatures))

    async def set_outer_key(self, key: Address, consent: bytes) -> None:
        """Make `key` sign for the whole inner swarm in the outer one. Only the speaker may call this."""
        await self._send(self._intent("speak", key.hex()), "speak", key, consent)

    async def begin_from_outer_head(self, model: Digest) -> None:
        """Make the inner swarm train from the outer head, last seen to be `model`. Only the speaker may call this."""
        await self._send(self._intent("begin", model.hex()), "begin")

    async def doubt(self, term: int) -> None:
        """Vote to replace the speaker whose term of office has the number `term`."""
        await self._send(self._intent("doubt", term), "doubt", term)

    async def has_doubted(self, owner: Address, term: int) -> bool:
        """Return whether `owner` has already voted to replace the speaker of `term`, for example before a restart."""
        (has_voted,) = await self._read("hasDoubted", owner, term)
        return bool(has_voted)

    async def _send(self, intent: str, name: str, *arguments: Any, gas: int | None = None) -> Receipt:
        """Send a transaction to this contract and decode its revert errors, which the peer's general transaction sender
        does not know.
        """
        try:
            return await super()._send(intent, name, *arguments, gas=gas)
        except TransactionFailed as error:
            delegate_error = {
                to_hex(selector): error_name for selector, (error_name, _) in _load_contract()[0].errors.items()
            }.get(error.error)
            if delegate_error is None:
                raise
            raise TransactionFailed(
                f"The contract that links this swarm to the outer swarm rejected the transaction: {delegate_error}.",
                error=delegate_error,
            ) from None

    def _intent(self, name: str, subject: object) -> str:
        """Return the key under which a transaction to this contract is recorded in the peer's crash-recovery journal,
        prefixed so that it cannot collide with the peer's other keys.
        """
        return f"delegate-{name}:{self.address.hex()}:{subject}"


async def create_delegate(inner: str | Path, outer: str | Path, home: str | Path, rounds: int | None = None) -> str:
    """Deploy a delegate: the contract through which one swarm (the inner) takes part in another (the outer) as a single
    member.

    Args:
        inner: The path of the inner swarm's `swarm.toml`. That swarm must already be founded on chain.
        outer: The path of the outer swarm's `swarm.toml`. That swarm must already be founded too.
        home: The peer data directory whose key pays for the gas. Any key will do, and it gains no rights by paying.
        rounds: The number of inner rounds that are merged for each update submitted to the outer swarm. Defaults to the
            number that makes up the outer swarm's `sync_interval`.

    Returns:
        The delegate's address, which the outer swarm must invite.

    Raises:
        ConfigError: If the two swarms are incompatible.
        WrongChain: If the chain does not match a manifest.
        ChainUnreachable: If the chain does not respond.
        TransactionFailed: If the deployment fails.
    """
    require_trio("create_delegate")
    inner_manifest, outer_manifest = load_manifest(expand_user(inner)), load_manifest(expand_user(outer))
    rounds = (
        compute_inner_rounds_per_outer_round(inner_manifest, outer_manifest)
        if rounds is None
        else parse_integer_option("rounds", rounds)
    )
    require_nestable_swarms(inner_manifest, outer_manifest, rounds)
    key = key_of(expand_user(home))
    async with RpcClient.of(inner_manifest) as rpc:
        rpc.max_gas_price = gwei_to_wei(inner_manifest.settings.max_gas_price)
        for manifest in (inner_manifest, outer_manifest):
            await verify_deployed_swarm_contracts(rpc, manifest, SwarmContract(rpc, manifest.contract, key))
        await fund(rpc, key.address)
        deployment = await deploy_contract(
            rpc,
            key,
            OUTER_MEMBERSHIP_CONTRACT_NAME,
            _load_contract()[0],
            None,
            inner_manifest.contract,
            outer_manifest.contract,
            rounds,
        )
    return to_hex(deployment.address)

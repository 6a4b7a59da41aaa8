"""Records the contract calls of this library's client, with Solidity's function and argument names."""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from enum import IntEnum, IntFlag
from functools import wraps
from inspect import signature
from typing import Any

import pytest
from eth_utils.address import to_checksum_address

from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.treasury import Token, TreasuryContractClient
from swarmp2p.core.messages import Attestation, Signed

CLIENTS = {"swarm": SwarmContract, "treasury": TreasuryContractClient, "token": Token}
"""The client class of each contract. Methods are named after functions: `submit_update` calls `submitUpdate`."""


@dataclass(frozen=True)
class Call:
    """A contract call before ABI encoding."""

    contract: str
    function: str
    arguments: dict[str, Any]


def solidity_name(name: str) -> str:
    """Convert `max_weight` to `maxWeight`. The contracts call a member's address `account`."""
    name = "account" if name == "address" else name
    return re.sub(r"_(\w)", lambda match: match[1].upper(), name)


def solidity_value(value: Any) -> Any:
    """Convert a value for web3.py: dataclasses become dicts, and addresses get a checksum."""
    if is_dataclass(value):
        return {solidity_name(each.name): solidity_value(getattr(value, each.name)) for each in fields(value)}
    if isinstance(value, bytes) and len(value) == 20:
        return to_checksum_address(value)
    if isinstance(value, Sequence) and not isinstance(value, bytes | str):
        return [solidity_value(each) for each in value]
    return int(value) if isinstance(value, IntEnum | IntFlag) else value


def _multiaddrs(addresses: Sequence[str]) -> bytes:
    return "\n".join(addresses).encode()


def _attestations(signatures: Sequence[Signed]) -> list[dict[str, Any]]:
    by_signer = sorted(signatures, key=lambda each: each.signer)
    bodies = [each.body for each in by_signer if isinstance(each.body, Attestation)]
    return [{"mask": body.mask, "signature": each.signature} for body, each in zip(bodies, by_signer, strict=True)]


_OTHER_FORMS: Mapping[tuple[str, str], Callable[[Any], Any]] = {
    ("enrol", "addresses"): _multiaddrs,
    ("setAddresses", "addresses"): _multiaddrs,
    ("finalize", "signatures"): _attestations,
}
"""Arguments that the client takes in another form than the contract."""


def record_calls(monkeypatch: pytest.MonkeyPatch, functions: Mapping[str, Mapping[str, Sequence[str]]]) -> list[Call]:
    """Return a list that receives each later call of any client, in the order in which they are mined.

    `functions` holds the argument names of each state-changing function, by contract. Functions without a client method
    are skipped.
    """
    calls: list[Call] = []
    for contract, kind in CLIENTS.items():
        for function, names in functions[contract].items():
            method = re.sub(r"([A-Z])", lambda match: "_" + match[1].lower(), function)
            if hasattr(kind, method):
                recording = _recording(calls, contract, function, names, getattr(kind, method))
                monkeypatch.setattr(kind, method, recording)
    return calls


def _recording(
    calls: list[Call], contract: str, function: str, names: Sequence[str], method: Callable[..., Awaitable[Any]]
) -> Callable[..., Awaitable[Any]]:
    @wraps(method)
    async def send(*given: Any, **named: Any) -> Any:
        bound = signature(method).bind(*given, **named)
        bound.apply_defaults()
        done = await method(*given, **named)
        values = list(bound.arguments.values())[1:]
        forms = [_OTHER_FORMS.get((function, name), solidity_value) for name in names]
        taken = {name: form(value) for name, form, value in zip(names, forms, values, strict=True)}
        calls.append(Call(contract, function, taken))
        return done

    return send

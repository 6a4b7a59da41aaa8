"""Encoding of contract calls and decoding of their results, errors and events, using the packaged ABIs."""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib import resources
from itertools import count
from typing import Any, TypeAlias, TypedDict

from eth_abi.abi import decode, encode
from eth_abi.exceptions import DecodingError
from eth_utils.abi import collapse_if_tuple, event_abi_to_log_topic, function_abi_to_4byte_selector
from eth_utils.address import to_checksum_address

from swarmp2p.control.chain.json_rpc import from_hex
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import LATEST_CONTRACT_VERSION, Config
from swarmp2p.core.errors import ConfigError, WrongChain
from swarmp2p.core.types import Address, Phase, Status, StopReason

_BUILTIN_SOLIDITY_ERROR_ABIS: Sequence[Any] = (
    {"type": "error", "name": "Error", "inputs": [{"type": "string"}]},
    {"type": "error", "name": "Panic", "inputs": [{"type": "uint256"}]},
)

AbiFieldDecoders: TypeAlias = tuple[tuple[str, Callable[[bytes], Any]], ...]
"""Pairs of a snake_case field name and the function that decodes the field from a 32-byte ABI word."""
_WORD_BYTES = 32
_ENUM_CLASSES_BY_SOLIDITY_NAME = {"Phase": Phase, "Status": Status, "StopReason": StopReason}
_NOT_A_SWARM_CONTRACT_MESSAGE = (
    "The contract at this address is not a swarm contract: state() returned unexpected data."
)
_CHECK_CONTRACT_ADDRESS_HINT = "Check the contract's address and the RPC URL."


@dataclass(frozen=True, slots=True)
class AbiFunction:
    """A contract function from an ABI, with its selector and its input and output types."""

    name: str
    selector: bytes
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    fields: tuple[tuple[str, str], ...] = ()
    """The snake_case names and ABI types of the fields of the returned struct. Empty if no struct is returned."""

    def encode(self, *arguments: Any) -> bytes:
        """Return the calldata for calling this function with the given arguments."""
        return self.selector + encode(self.inputs, arguments)

    def decode(self, output: bytes) -> tuple[Any, ...]:
        """Decode the function's return values.

        Raises:
            WrongChain: If `output` does not match the function's output types.
        """
        try:
            return tuple(decode(self.outputs, output))
        except DecodingError as error:
            raise WrongChain(
                f"The contract at this address is not a swarm contract: {self.name}() returned unexpected data ({error}).",
                "Check the contract's address.",
            ) from None

    def decode_fields(self, output: bytes) -> dict[str, Any]:
        """Decode the returned struct into a dictionary by field name, with addresses as 20 bytes.

        Raises:
            WrongChain: If `output` does not match the function's output types.
        """
        (values,) = self.decode(output)
        return {
            name: _addresses_to_bytes(abi_type, value)
            for (name, abi_type), value in zip(self.fields, values, strict=True)
        }


@dataclass(frozen=True, slots=True)
class AbiEvent:
    """A contract event from an ABI, with the decoders for its logs."""

    topic: bytes
    """The hash of the event's signature, which is the first topic of its logs."""
    inputs: tuple[dict[str, Any], ...]
    """The ABI entries of the event's arguments."""
    indexed_count: int = 0
    """The number of indexed arguments, which are stored as topics."""
    decoders: AbiFieldDecoders = field(default=(), compare=False)
    """The decoders of the arguments, indexed ones first. Empty for an event with strings, bytes or arrays."""

    def decode_log(self, topics: Sequence[bytes], data: bytes) -> dict[str, Any]:
        """Decode a log's arguments into a dictionary by name, with addresses as 20 bytes.

        Words are decoded by position, because there may be a hundred thousand logs and a general ABI decoder takes ten
        times as long.

        Raises:
            ValueError: If the topics and data do not match this event.
        """
        words = [*topics[1:], *(data[offset : offset + _WORD_BYTES] for offset in range(0, len(data), _WORD_BYTES))]
        if (
            len(topics) != 1 + self.indexed_count
            or len(words) != len(self.decoders)
            or any(len(w) != _WORD_BYTES for w in words)
        ):
            raise ValueError(f"unexpected event log with {len(topics)} topics and {len(data)} bytes of data")
        return {name: decoder(word) for (name, decoder), word in zip(self.decoders, words, strict=True)}


@dataclass(frozen=True, slots=True)
class Artefact:
    """A compiled contract, consisting of its parsed ABI and its bytecode.

    Attributes:
        functions: The contract's functions by name.
        events: The contract's events by name.
        entries: The raw JSON entries of the ABI.
    """

    functions: dict[str, AbiFunction]
    events: dict[str, AbiEvent]
    errors: dict[bytes, tuple[str, tuple[str, ...]]]
    """The name and the argument types of each custom error, by selector."""
    constructor: tuple[str, ...]
    """The ABI types of the constructor's arguments."""
    bytecode: bytes
    """The creation code, without constructor arguments."""
    entries: tuple[dict[str, Any], ...]

    def describe_revert(self, data: bytes) -> str:
        """Describe why a call reverted.

        Args:
            data: The revert data that the node returned.

        Returns:
            The custom error with its arguments, such as `WrongRound(3)`, or the reason string. An unknown error is
            shown as its hex selector, and empty data gives an empty string.
        """
        if not data:
            return ""
        error_entry = self.errors.get(data[:4])
        if error_entry is None:
            return f"0x{data[:4].hex()}"
        name, types = error_entry
        try:
            values = decode(types, data[4:])
        except DecodingError:
            return name
        if name == "Error":
            return str(values[0])
        formatted_args = ", ".join("0x" + value.hex() if isinstance(value, bytes) else str(value) for value in values)
        return f"{name}({formatted_args})"

    def error_name(self, data: bytes) -> str:
        """Return the name of the custom error that a call reverted with, without its arguments.

        Args:
            data: The revert data that the node returned.

        Returns:
            The error's name, or the result of `describe_revert` for a reason string or an unknown error.
        """
        description = self.describe_revert(data)
        error_entry = self.errors.get(data[:4])
        return description if error_entry is None or error_entry[0] == "Error" else error_entry[0]


def _addresses_to_bytes(abi_type: str, value: Any) -> Any:
    if abi_type == "address[]":
        return tuple(from_hex(address) for address in value)
    return from_hex(value) if abi_type == "address" else value


def solidity_to_python_field_name(name: str) -> str:
    """Convert a Solidity name to this package's field name: snake_case, with `account` becoming `address`."""
    return "address" if name == "account" else re.sub(r"[A-Z]", lambda match: "_" + match[0].lower(), name)


@cache
def load_compiled_contract(name: str = "Swarm", version: int = LATEST_CONTRACT_VERSION) -> Artefact:
    """Load a compiled contract that ships with this package, from `abi/<version>/<name>.json`."""
    return parse_artefact(resources.files("swarmp2p.control.chain").joinpath(f"abi/{version}/{name}.json").read_text())


def parse_artefact(text: str) -> Artefact:
    """Parse a compiled contract from the JSON that `contracts/tools/build` writes.

    Args:
        text: A JSON object with the keys `abi` and `bytecode`.

    Returns:
        The compiled contract.

    Raises:
        ConfigError: If `text` is not a compiled contract.
    """
    try:
        parsed = json.loads(text)
        bytecode = bytes.fromhex(parsed["bytecode"].removeprefix("0x"))
        return _build_compiled_contract(parsed["abi"], bytecode)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"Invalid compiled contract ({type(error).__name__}: {error}).",
            "Expected a JSON object with `abi` and `bytecode`, as written by contracts/tools/build.",
        ) from None


def _build_compiled_contract(abi: Sequence[Any], bytecode: bytes) -> Artefact:
    functions: dict[str, AbiFunction] = {}
    events: dict[str, AbiEvent] = {}
    errors: dict[bytes, tuple[str, tuple[str, ...]]] = {}
    constructor: tuple[str, ...] = ()
    for entry in (*abi, *_BUILTIN_SOLIDITY_ERROR_ABIS):
        inputs = _get_canonical_abi_type_strings(entry.get("inputs", ()))
        if entry["type"] == "function":
            selector = function_abi_to_4byte_selector(entry)
            components = entry["outputs"][0].get("components", ()) if len(entry["outputs"]) == 1 else ()
            struct = tuple(
                (solidity_to_python_field_name(field["name"]), collapse_if_tuple(field)) for field in components
            )
            functions[entry["name"]] = AbiFunction(
                entry["name"], selector, inputs, _get_canonical_abi_type_strings(entry["outputs"]), struct
            )
        elif entry["type"] == "event":
            events[entry["name"]] = _parse_event_abi_entry(entry, inputs)
        elif entry["type"] == "error":
            errors[function_abi_to_4byte_selector(entry)] = (entry["name"], inputs)
        elif entry["type"] == "constructor":
            constructor = inputs
    return Artefact(functions, events, errors, constructor, bytecode, tuple(abi))


def _get_canonical_abi_type_strings(entries: Sequence[Any]) -> tuple[str, ...]:
    return tuple(map(collapse_if_tuple, entries))


def _parse_event_abi_entry(entry: Any, types: tuple[str, ...]) -> AbiEvent:
    inputs = sorted(entry["inputs"], key=lambda argument: not argument["indexed"])
    fixed_size = not any(abi_type in ("bytes", "string") or abi_type.endswith("]") for abi_type in types)
    indexed = sum(argument["indexed"] for argument in inputs)
    return AbiEvent(
        event_abi_to_log_topic(entry),
        tuple(entry["inputs"]),
        indexed,
        _make_abi_field_decoders(inputs) if fixed_size else (),
    )


def _make_abi_field_decoders(entries: Sequence[dict[str, Any]]) -> AbiFieldDecoders:
    return tuple((solidity_to_python_field_name(entry["name"]), _make_abi_word_decoder(entry)) for entry in entries)


def _make_abi_word_decoder(entry: dict[str, Any]) -> Callable[[bytes], Any]:
    abi_type, enum = entry["type"], entry.get("internalType", "").rpartition(".")[2].removeprefix("enum ")
    if enum in _ENUM_CLASSES_BY_SOLIDITY_NAME:
        enum_type = _ENUM_CLASSES_BY_SOLIDITY_NAME[enum]
        return lambda word: enum_type(int.from_bytes(word, "big"))
    if abi_type == "bytes32":
        return bytes
    if abi_type == "address":
        return lambda word: word[12:]
    if abi_type == "bool":
        return any
    if abi_type.startswith("int"):
        return lambda word: int.from_bytes(word, "big", signed=True)
    return lambda word: int.from_bytes(word, "big")


@cache
def _contract_state_field_decoders(version: int) -> tuple[AbiFieldDecoders, AbiFieldDecoders]:
    """Return the ABI field decoders for the contract's state struct (`View`) and for its `Member` struct. The `members`
    field decodes to the array's offset.
    """
    state = next(entry for entry in load_compiled_contract("Swarm", version).entries if entry.get("name") == "state")
    components = state["outputs"][0]["components"]
    return _make_abi_field_decoders(components), _make_abi_field_decoders(
        next(component for component in components if component["name"] == "members")["components"]
    )


def decode_contract_state(output: bytes, version: int = LATEST_CONTRACT_VERSION) -> View:
    """Decode the output of the swarm contract's `state()` function for the given contract version.

    Words are decoded by position, because peers do this after every block and a general ABI decoder takes ten times as
    long.

    Raises:
        WrongChain: If `output` is not the state of a swarm contract.
    """
    view_decoders, member_decoders = _contract_state_field_decoders(version)
    member_size = len(member_decoders) * _WORD_BYTES
    try:
        if (
            len(output) % _WORD_BYTES
            or _read_uint(output, 0) != _WORD_BYTES
            or len(output) < _WORD_BYTES * (2 + len(view_decoders))
        ):
            raise ValueError
        values = _decode_struct(view_decoders, output, _WORD_BYTES)
        array_offset = _WORD_BYTES + values.pop("members")
        member_count, first_offset = _read_uint(output, array_offset), array_offset + _WORD_BYTES
        if member_count > 256 or array_offset % _WORD_BYTES or len(output) < first_offset + member_count * member_size:
            raise ValueError
        members = tuple(
            Member(**_decode_struct(member_decoders, output, first_offset + index * member_size))
            for index in range(member_count)
        )
        return View(members=members, **values)
    except ValueError:
        raise WrongChain(_NOT_A_SWARM_CONTRACT_MESSAGE, _CHECK_CONTRACT_ADDRESS_HINT) from None


def _decode_struct(decoders: AbiFieldDecoders, data: bytes, offset: int) -> dict[str, Any]:
    return {
        name: decoder(data[start : start + _WORD_BYTES])
        for (name, decoder), start in zip(decoders, count(offset, _WORD_BYTES), strict=False)
    }


def _read_uint(output: bytes, offset: int) -> int:
    return int.from_bytes(output[offset : offset + _WORD_BYTES], "big")


def to_abi_struct(function: AbiFunction, instance: Any) -> tuple[Any, ...]:
    """Convert a dataclass instance to a tuple for ABI encoding, ordered like the struct that `function` returns."""
    return tuple(getattr(instance, name) for name, _ in function.fields)


def swarm_config_to_abi_tuple(config: Config) -> tuple[Any, ...]:
    """Convert a configuration to the `ISwarm.Config` tuple of its contract version, for ABI encoding."""
    return to_abi_struct(load_compiled_contract("Swarm", config.contracts).functions["config"], config)


class ContractAddressAndAbi(TypedDict):
    """A contract's address and ABI, in the form that web3.py, ethers and similar libraries accept."""

    address: str
    abi: list[dict[str, Any]]


def contract_addresses_and_abis(manifest: Manifest) -> dict[str, ContractAddressAndAbi]:
    """Return the address and ABI of each contract of a founded swarm.

    The result has the key "swarm", and also "treasury" and "token" if the swarm pays rewards.
    """
    version = manifest.config().contracts
    contracts = {"swarm": _contract_address_and_abi(manifest.contract, "Swarm", version)}
    if manifest.rewards is not None:
        contracts["treasury"] = _contract_address_and_abi(manifest.rewards.treasury, "SwarmTreasury", version)
        contracts["token"] = _contract_address_and_abi(manifest.rewards.token, "SwarmToken", version)
    return contracts


def _contract_address_and_abi(address: Address, name: str, version: int) -> ContractAddressAndAbi:
    return {"address": to_checksum_address(address), "abi": list(load_compiled_contract(name, version).entries)}

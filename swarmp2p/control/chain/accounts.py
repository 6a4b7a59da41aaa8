"""Ethereum accounts and transaction signing.

An account signs with a local key or through an external signer program, or it collects calls for a wallet such as a
multisig contract. The module also checks the relation between a node key and its owner.
"""

import json
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeAlias

import rlp
import trio
from eth_abi.abi import encode
from eth_utils.address import to_checksum_address

from swarmp2p import timeouts
from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.control.chain.fees import GasFeeOffer
from swarmp2p.control.chain.interface import Control, PendingTransaction
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, from_hex, is_hex_data, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transaction_limits import check_transaction_structure
from swarmp2p.core.eip712 import Domain, domain_separator, signing_digest, to_eip712_typed_data
from swarmp2p.core.errors import ConfigError, NotAMember, SignerFailed
from swarmp2p.core.messages import Invite, NodeKey, ProgramChange, Vote
from swarmp2p.core.types import Address, Digest

_DYNAMIC_FEE_TX_TYPE = 2
"""The type byte of an EIP-1559 transaction. A legacy transaction begins with an RLP list instead."""
_ACCESS_LIST_TX_TYPE = 1
"""The type byte of an EIP-2930 transaction."""


@dataclass(frozen=True, slots=True)
class Transaction:
    """An unsigned Ethereum transaction."""

    nonce: int
    to: Address | None
    """The recipient, or `None` for a contract deployment."""
    data: bytes
    gas: int
    fees: GasFeeOffer
    value: int = 0
    """The amount to transfer, in wei."""

    def sign(self, secret: bytes, chain_id: int) -> bytes:
        """Sign the transaction according to EIP-155 or EIP-1559.

        `eth_account` could do this too, but importing it would take half a second in every peer.

        Returns:
            The raw transaction for `eth_sendRawTransaction`. Its Keccak-256 digest is the transaction hash.
        """
        call: list[Any] = [self.gas, self.to or b"", self.value, self.data]
        if self.fees.price is not None:
            fields = [self.nonce, self.fees.price, *call]
            parity, r, s = _sign_payload(rlp.encode([*fields, chain_id, 0, 0]), secret)
            return bytes(rlp.encode([*fields, 35 + 2 * chain_id + parity, r, s]))
        type_byte = bytes([_DYNAMIC_FEE_TX_TYPE])
        fields = [chain_id, self.nonce, self.fees.tip, self.fees.cap, *call, []]
        return type_byte + bytes(rlp.encode([*fields, *_sign_payload(type_byte + rlp.encode(fields), secret)]))


def _sign_payload(message: bytes, secret: bytes) -> tuple[int, int, int]:
    """Sign the Keccak-256 digest of `message` and return the signature as (parity, r, s)."""
    signature = Key(secret).sign(keccak256(message))
    return signature[64] - 27, _bytes_to_int(signature[:32]), _bytes_to_int(signature[32:64])


def decode_transaction(raw: bytes) -> Transaction:
    """Decode a signed legacy or EIP-1559 transaction.

    Raises:
        ValueError: If `raw` is neither.
    """
    try:
        check_transaction_structure(raw)
        if raw[:1] == bytes([_DYNAMIC_FEE_TX_TYPE]):
            _, nonce, tip, cap, gas, to, value, data, *_ = rlp.decode(raw[1:])
            fees = GasFeeOffer(None, _bytes_to_int(cap), _bytes_to_int(tip))
        else:
            nonce, price, gas, to, value, data, *_ = rlp.decode(raw)
            fees = GasFeeOffer(_bytes_to_int(price))
        return Transaction(
            _bytes_to_int(nonce), bytes(to) or None, bytes(data), _bytes_to_int(gas), fees, _bytes_to_int(value)
        )
    except (rlp.exceptions.RLPException, TypeError, ValueError) as error:
        raise ValueError(f"Not a valid signed transaction: {error}") from None


def recover_signer(transaction: Mapping[str, Any]) -> Address | None:
    """Recover the signer of a JSON-RPC transaction object, ignoring the sender that the node reports.

    Returns:
        The signer's address, or `None` if the signature is invalid or the transaction type is unknown.
    """

    def quantity(name: str) -> int:
        return int(transaction.get(name) or "0x0", 16)

    try:
        tx_type, v = quantity("type"), quantity("v")
        call = [quantity("gas"), from_hex(transaction["to"]), quantity("value"), from_hex(transaction["input"])]
        access_list = [
            [from_hex(entry["address"]), [*map(from_hex, entry["storageKeys"])]]
            for entry in transaction.get("accessList") or ()
        ]
        if tx_type == _DYNAMIC_FEE_TX_TYPE:
            prices = [quantity("maxPriorityFeePerGas"), quantity("maxFeePerGas")]
            body = rlp.encode([quantity("chainId"), quantity("nonce"), *prices, *call, access_list])
        elif tx_type == _ACCESS_LIST_TX_TYPE:
            body = rlp.encode([quantity("chainId"), quantity("nonce"), quantity("gasPrice"), *call, access_list])
        elif tx_type == 0:
            chain_id, v = divmod(v - 35, 2) if v >= 35 else (0, v - 27)
            body = rlp.encode([quantity("nonce"), quantity("gasPrice"), *call, *([chain_id, 0, 0] if chain_id else [])])
        else:
            return None
        signature = quantity("r").to_bytes(32, "big") + quantity("s").to_bytes(32, "big") + bytes([27 + v])
        return recover_address(keccak256((bytes([tx_type]) if tx_type else b"") + body), signature)
    except (KeyError, TypeError, ValueError, OverflowError, rlp.exceptions.RLPException):
        return None


@dataclass(slots=True)
class InFlightTransaction:
    """A transaction that has been sent and is waiting to be mined, together with its replacements."""

    intent: str
    """The label that identifies the transaction's purpose in the journal."""
    transaction: Transaction
    """The most recently signed version of the transaction."""
    signed_versions: list[bytes] = field(default_factory=list)
    """The raw signed transaction followed by its replacements. Any one of them may be mined."""
    missing_receipt_count: int = 0
    """The number of times that the nonce was found to be used although there was no receipt."""
    replaced: bool = False
    """Whether a different transaction is known to have used this transaction's nonce."""

    @classmethod
    def from_journal(cls, entries: Sequence[PendingTransaction]) -> "InFlightTransaction":
        """Restore a sent transaction from its saved versions in the on-disk journal, which share one purpose label
        (intent) and nonce and are given oldest first.
        """
        return cls(entries[-1].intent, decode_transaction(entries[-1].raw), [entry.raw for entry in entries])

    @property
    def nonce(self) -> int:
        """The transaction's sequence number within its account."""
        return self.transaction.nonce

    @property
    def hash(self) -> str:
        """The hex hash of the most recently sent version of the transaction."""
        return self.hashes[-1]

    @property
    def hashes(self) -> list[str]:
        """The hex hashes of all sent versions of the transaction."""
        return ["0x" + keccak256(raw).hex() for raw in self.signed_versions]


def build_eth_call_object(sender: Address, to: Address | None, data: bytes) -> dict[str, str]:
    """Build the call object for `eth_call` and `eth_estimateGas`. `to` is `None` for a deployment."""
    call = {"from": to_hex(sender), "data": to_hex(data)}
    return call if to is None else call | {"to": to_hex(to)}


def is_tx_receipt_or_none(value: Any) -> bool:
    """Return whether a JSON-RPC result is either `None` or a receipt with all the fields that this package reads."""
    if value is None:
        return True
    required_fields = ("blockNumber", "status", "transactionHash", "gasUsed")
    if not isinstance(value, dict) or not all(isinstance(value.get(name), str) for name in required_fields):
        return False
    logs = value.get("logs")
    return isinstance(logs, list) and all(
        isinstance(log, dict) and isinstance(log.get("topics"), list) and all(map(is_hex_data, log["topics"]))
        for log in logs
    )


def _bytes_to_int(data: bytes) -> int:
    return int.from_bytes(data, "big")


@dataclass(frozen=True, slots=True)
class Call:
    """A contract call that the user sends manually from a wallet. It transfers no native currency.

    Attributes:
        to: The address of the contract.
        data: The calldata.
    """

    to: Address
    data: bytes


@dataclass(frozen=True, slots=True)
class ByHand:
    """An account, such as a multisig contract, whose transactions the user sends manually from a wallet.

    Transactions are not sent. They are appended to `calls` instead.

    Args:
        address: The address of the account.
        calls: The list that collects the calls to send.
    """

    address: Address
    calls: list[Call] = field(default_factory=list)

    async def sign_transaction(self, transaction: Transaction, chain_id: int) -> bytes:
        """Refuse to sign, because a manually operated account can only record calls for later.

        Args:
            transaction: A transaction that cannot be recorded as a call, such as a contract deployment.
            chain_id: The ID of the chain.

        Raises:
            ConfigError: Always.
        """
        raise ConfigError(
            f"For this operation, swarmp2p must sign a transaction itself, but the account "
            f"0x{self.address.hex()} is operated manually from a wallet.",
            "Use an account with a key file or an external signer (--signer).",
        )


@dataclass(frozen=True, slots=True)
class SignerProgram:
    """An account whose key is held by an external signer program, such as a bridge to a hardware wallet.

    The program is started for each request. It reads a JSON-RPC request from standard input and writes the response to
    standard output.

    Args:
        command: The program's command line.
        address: The address of the account.
    """

    command: str
    """The program and its arguments, which are split as a shell would split them."""
    address: Address

    @classmethod
    def open(cls, command: str, address: Address | None = None) -> "SignerProgram":
        """Ask an external signing program, such as a bridge to a hardware wallet, for its accounts and select one. This
        call blocks.

        Args:
            command: The program's command line.
            address: The account to use. May be omitted if the program has exactly one.

        Returns:
            The selected account.

        Raises:
            ConfigError: If the program cannot be started or lacks the account, or if `address` is omitted and the
                program does not have exactly one account.
            SignerFailed: If the program refuses, times out or gives an invalid response.
        """
        response = _call_external_signer(command, "eth_accounts")
        try:
            accounts = [from_hex(account) for account in response]
        except (TypeError, ValueError, AttributeError):
            raise _invalid_signer_response_error(command, "eth_accounts", "a list of addresses") from None
        available = ", ".join(map(to_hex, accounts)) or "none"
        if address is not None and address not in accounts:
            raise ConfigError(
                f"The external signer {command!r} does not have the account {to_hex(address)}. Available "
                f"accounts: {available}.",
                "Check --owner. To sign in a wallet's own interface instead, omit --signer and unset SWARMP2P_SIGNER.",
            )
        if address is None and len(accounts) != 1:
            raise ConfigError(
                f"Cannot choose an account of the external signer {command!r} automatically. Available "
                f"accounts: {available}.",
                "Select an account with --owner.",
            )
        return cls(command, address or accounts[0])

    async def sign_transaction(self, transaction: Transaction, chain_id: int) -> bytes:
        """Have the signer program sign a transaction.

        Args:
            transaction: The transaction to sign.
            chain_id: The ID of the chain.

        Returns:
            The raw signed transaction.

        Raises:
            SignerFailed: If signing fails, or if the program signed a different transaction or used another account.
        """
        fields = {
            "from": to_checksum_address(self.address),
            "chainId": hex(chain_id),
            "nonce": hex(transaction.nonce),
            "to": None if transaction.to is None else to_checksum_address(transaction.to),
            "value": hex(transaction.value),
            "data": to_hex(transaction.data),
            "gas": hex(transaction.gas),
            **{name: hex(value) for name, value in transaction.fees.fields().items()},
        }
        params = {name: value for name, value in fields.items() if value is not None}
        response = await self._request("eth_signTransaction", params)
        if isinstance(response, dict):  # This is the format that geth returns.
            response = response.get("raw")
        try:
            raw = from_hex(response)
            signed = decode_transaction(raw)
        except (TypeError, ValueError, AttributeError):
            raise _invalid_signer_response_error(self.command, "eth_signTransaction", "a signed transaction") from None
        unchanged = (signed.nonce, signed.to, signed.data) == (transaction.nonce, transaction.to, transaction.data)
        if not unchanged or _recover_sender(raw) != self.address:
            raise _invalid_signer_response_error(
                self.command, "eth_signTransaction", f"the requested transaction signed by {to_hex(self.address)}"
            )
        return raw

    def sign_text(self, text: str) -> bytes:
        """Have the signer program sign a human-readable message (EIP-191). This call blocks.

        Args:
            text: The message to sign.

        Returns:
            The signature, which is not verified here. It is empty if the response is not hex data.

        Raises:
            SignerFailed: If the program refuses, times out or does not respond with JSON.
        """
        response = _call_external_signer(
            self.command, "eth_sign", to_checksum_address(self.address), to_hex(text.encode())
        )
        return _parse_signature(response)

    async def sign_message(self, body: Invite | Vote | NodeKey | ProgramChange, domain: Domain) -> bytes:
        """Have the signer program sign a protocol message as EIP-712 typed data.

        Args:
            body: The message to sign.
            domain: The EIP-712 domain of the swarm.

        Returns:
            The 65-byte signature (r, s, v).

        Raises:
            SignerFailed: If signing fails or the signature is not this account's.
        """
        response = await self._request("eth_signTypedData", to_hex(self.address), to_eip712_typed_data(body, domain))
        digest = signing_digest(body, domain_separator(domain, keccak256), keccak256)
        signature = _parse_signature(response)
        if recover_address(digest, signature) != self.address:
            raise _invalid_signer_response_error(
                self.command, "eth_signTypedData", f"a signature by {to_hex(self.address)}"
            )
        return signature

    async def _request(self, method: str, *params: Any) -> Any:
        return await trio.to_thread.run_sync(partial(_call_external_signer, self.command, method, *params))


Account: TypeAlias = Key | ByHand | SignerProgram
"""An account that sends transactions."""

PrivateKeyOrSigningAccount: TypeAlias = bytes | Account
"""A 32-byte private key, or an account object that signs transactions."""


def signer_for_key_or_account(secret: PrivateKeyOrSigningAccount) -> Account:
    """Return the object that signs transactions for a private key or an account."""
    return Key(secret) if isinstance(secret, bytes) else secret


def _call_external_signer(command: str, method: str, *params: Any) -> Any:
    """Run the signer program with one JSON-RPC request on standard input, and return the result."""
    request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
    try:
        argv = shlex.split(command)
        process = subprocess.run(
            argv, input=request + "\n", stdout=subprocess.PIPE, text=True, timeout=timeouts.SIGNER, check=False
        )
    except (OSError, ValueError, IndexError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"Cannot start the external signer {command!r}: {reason}.", "Check --signer or SWARMP2P_SIGNER."
        ) from None
    except subprocess.TimeoutExpired:
        raise SignerFailed(
            f"The external signer {command!r} did not respond to {method} within {timeouts.SIGNER:g} seconds.",
            "Check whether the signing device is waiting for confirmation, then run the command again.",
        ) from None
    try:
        # Some programs print a greeting or a byte-order mark before the response.
        response, _ = json.JSONDecoder().raw_decode(process.stdout, process.stdout.index("{"))
    except ValueError:
        raise _invalid_signer_response_error(
            command, method, f"a JSON object (the signer exited with code {process.returncode})"
        ) from None
    if (rpc_error := response.get("error")) is not None:
        message = rpc_error.get("message", rpc_error) if isinstance(rpc_error, dict) else rpc_error
        raise SignerFailed(
            f"The external signer {command!r} rejected {method}: {message}.",
            "Run the command again and approve the request in the signer.",
        )
    return response.get("result")


def _parse_signature(response: Any) -> bytes:
    """Decode a hex signature and normalize its `v` byte. Return empty bytes if the response is not hex data."""
    try:
        signature = from_hex(response)
    except (TypeError, ValueError, AttributeError):
        return b""
    if signature[64:] in (b"\0", b"\1"):  # Some devices use 0 and 1 for v instead of 27 and 28.
        signature = signature[:64] + bytes([signature[64] + 27])
    return signature


def _invalid_signer_response_error(command: str, method: str, expected: str) -> SignerFailed:
    return SignerFailed(
        f"Invalid response from the external signer {command!r} to {method}: expected {expected}.",
        "See docs/guides/operations/keys-and-wallets.md for the responses that a signer must return.",
    )


def _recover_sender(raw: bytes) -> Address:
    # Imported lazily, because the import takes 0.3 s and is needed only here.
    from eth_account import Account as EthAccount

    return from_hex(EthAccount.recover_transaction(raw))


_IS_VALID_SIGNATURE_SELECTOR = keccak256(b"isValidSignature(bytes32,bytes)")[:4]


async def verify_wallet_signature(rpc: RpcClient, owner: Address, digest: Digest, signature: bytes) -> bytes | None:
    """Verify that a signature made in an external wallet is from the account `owner`, and convert it to the form that
    votes and invitations store.

    Returns:
        The signature itself if the owner's key made it, the owner's address followed by the signature if the owner is a
        contract that accepts it (see `identity.recover_vote_or_invite_signer`), or `None` if it is not the owner's.
    """
    if recover_address(digest, signature) == owner:
        return signature
    call = {
        "to": to_hex(owner),
        "data": to_hex(_IS_VALID_SIGNATURE_SELECTOR + encode(["bytes32", "bytes"], [digest, signature])),
    }
    try:
        output = from_hex(await rpc.call("eth_call", call, "latest"))
    except (JsonRpcResponseError, ValueError):
        return None
    # The swarm contract recognizes a key's signature by its length of 65 bytes, so this form must be longer.
    accepted = output[:32] == _IS_VALID_SIGNATURE_SELECTOR.ljust(32, b"\0") and len(owner + signature) > 65
    return owner + signature if accepted else None


async def build_not_a_member_error(contract: Control, account: Address) -> NotAMember:
    """Return the error that explains why a key cannot take part in the swarm.

    Either the member has registered another signing key for its node, the account that the key signs for has not
    enrolled, or the member has left or was expelled.
    """
    member = await contract.member(account)
    current = await contract.member(member.owner)
    account_hex, owner, key = (f"0x{address.hex()}" for address in (account, member.owner, current.address))
    if current.address != account:
        subject = "the member" if owner == account_hex else f"its owner {owner}"
        return NotAMember(
            f"The key {account_hex} is no longer valid for taking part in training, because {subject} has "
            f"replaced it with the node key {key}.",
            "Run the node with the home directory that contains the new key.",
        )
    if owner != account_hex and member.term == 0:
        return NotAMember(
            f"The account {owner}, which owns this node's signing key, is not a member of this swarm.",
            "Run `swarmp2p join` with the owner's account first.",
        )
    return NotAMember(
        f"{account_hex} is no longer a member of this swarm.", "Ask the current members for a new invitation."
    )


async def require_account_is_not_node_key(contract: Control) -> None:
    """Raise `NotAMember` if the client's account is a node key (a key that only signs on behalf of another account, its
    owner), since only owners can enroll.
    """
    account = contract.account
    member = await contract.member(account)
    if member.owner == account:
        return
    if (await contract.member(member.owner)).address != account:
        raise await build_not_a_member_error(contract, account)
    raise NotAMember(
        f"Cannot join with 0x{account.hex()}, because it is only a node's signing key. The key belongs to the "
        f"account 0x{member.owner.hex()}.",
        "Run `swarmp2p join` with the owner's account and the invitation. The node itself needs no invitation.",
    )

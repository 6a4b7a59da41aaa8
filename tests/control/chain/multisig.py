"""A multisig wallet contract (Wallet.sol) to use as an owner in tests."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract, parse_artefact
from swarmp2p.control.chain.deployment import deploy_contract
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.core.types import Address

WALLET = parse_artefact(Path(__file__).with_name("Wallet.json").read_text(encoding="utf-8"))


@dataclass(frozen=True)
class Multisig:
    """A deployed wallet of some keys, of which `needed` sign together."""

    rpc: RpcClient
    address: Address
    keys: Sequence[Key]
    needed: int

    def sign(self, digest: bytes) -> bytes:
        """A signature that the wallet's `isValidSignature` accepts."""
        signers = sorted(self.keys, key=lambda key: key.address)[: self.needed]
        return b"".join(key.sign(digest) for key in signers)

    async def send(self, to: Address, data: bytes) -> Receipt:
        """A transaction to the wallet, by one of its keys, that makes it call another contract."""
        call = WALLET.functions["perform"].encode(to_hex(to), data)
        sender = TransactionSender(self.rpc, self.keys[0].secret, load_compiled_contract())
        return await sender.send(f"perform:{data.hex()}", self.address, call)


async def deploy_multisig(rpc: RpcClient, keys: Sequence[Key], needed: int) -> Multisig:
    """The first key pays for it."""
    members = [to_hex(key.address) for key in keys]
    made = await deploy_contract(rpc, keys[0].secret, "Wallet", WALLET, None, members, needed)
    return Multisig(rpc, made.address, keys, needed)

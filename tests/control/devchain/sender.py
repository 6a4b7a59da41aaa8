"""An account on the embedded chain that deploys and calls small contracts."""

from eth_account import Account

from swarmp2p.control.devchain.embedded.evm import EmbeddedChain

OWNER = Account.from_key(b"\x07" * 32)


class Sender:
    """A funded account that tracks its nonce. Methods take the chain because tests reopen it."""

    def __init__(self, chain: EmbeddedChain) -> None:
        chain.fund(bytes.fromhex(OWNER.address[2:]))
        self._nonce = 0

    def deploy(self, chain: EmbeddedChain, code: bytes) -> bytes:
        """The address of the contract that this creation code makes, in a block of its own."""
        self.send(chain, None, code)
        (mined,) = chain.blocks.iter_transactions(chain.blocks.block(None))
        assert mined.contract is not None
        return mined.contract

    def send(self, chain: EmbeddedChain, to: bytes | None, *datas: bytes) -> None:
        """A transaction for each, in one block."""
        raws = []
        for data in datas:
            fields = {"nonce": self._nonce, "data": data, "value": 0, "gas": 200_000, "chainId": chain.chain_id}
            fields |= {"maxFeePerGas": 10**10, "maxPriorityFeePerGas": 0} | ({} if to is None else {"to": to})
            raws.append(bytes(OWNER.sign_transaction(fields).raw_transaction))
            self._nonce += 1
        assert all(isinstance(outcome, bytes) for outcome in chain.send(raws))

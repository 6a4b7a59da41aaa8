"""Export of transactions for the Safe Transaction Builder."""

from swarmp2p.control.admin.wallet_export import (
    build_safe_wallet_tx_batch,
    describe_contract_call,
    safe_wallet_batch_checksum,
)
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import ByHand, Call

TOKEN = bytes.fromhex("a0b86991c6218b36c1d19d4a2e9eb0ce3606eb48")


def test_checksum_matches_safe_transaction_builder() -> None:
    """The builder saved this file itself."""
    saved = {
        "version": "1.0",
        "chainId": "1",
        "createdAt": 1761326849944,
        "meta": {
            "name": "Transactions Batch",
            "description": "",
            "txBuilderVersion": "1.18.2",
            "createdFromSafeAddress": "0xA77DE01e157f9f57C7c4A326eeE9C4874D0598b6",
            "createdFromOwnerAddress": "",
            "checksum": "0x8b5032f716845c8b08bab3d63dbd9ba92e056f3557793cd041e59b84e16aa989",
        },
        "transactions": [
            {
                "to": "0xA0b86991c6218b36c1d19D4a2e9Eb0cE3606eB48",
                "value": "0",
                "data": None,
                "contractMethod": {
                    "inputs": [
                        {"internalType": "address", "name": "spender", "type": "address"},
                        {"internalType": "uint256", "name": "value", "type": "uint256"},
                    ],
                    "name": "approve",
                    "payable": False,
                },
                "contractInputsValues": {
                    "spender": "0x474e5Ded6b5D078163BFB8F6dBa355C3aA5478C8",
                    "value": "100000000000",
                },
            }
        ],
    }
    assert safe_wallet_batch_checksum(saved) == "0x8b5032f716845c8b08bab3d63dbd9ba92e056f3557793cd041e59b84e16aa989"


def test_calls_are_described_and_exported_with_full_calldata() -> None:
    approve = load_compiled_contract("SwarmToken").functions["approve"].encode("0x" + "01" * 20, 50)
    wallet = ByHand(b"\x02" * 20, [Call(TOKEN, approve), Call(TOKEN, b"\x01\x02\x03\x04")])
    assert (
        describe_contract_call(wallet.calls[0])
        == f"approve(0x{'01' * 20}, 50) on contract 0xA0b86991c6218b36c1d19D4a2e9Eb0cE3606eB48"
    )
    assert describe_contract_call(wallet.calls[1]).startswith("call data 0x01020304 to 0xA0b8")
    made = build_safe_wallet_tx_batch(wallet, 5, "stake", now=1.5)
    assert (made["chainId"], made["createdAt"], made["meta"]["name"]) == ("5", 1500, "stake")
    assert made["transactions"][0] == {
        "to": "0xA0b86991c6218b36c1d19D4a2e9Eb0cE3606eB48",
        "value": "0",
        "data": "0x" + approve.hex(),
    }

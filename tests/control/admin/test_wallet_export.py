"""Export of transactions for the Safe Transaction Builder."""

from swarmp2p.common.identity import keccak256
from swarmp2p.control.admin.wallet_export import (
    build_safe_wallet_tx_batch,
    describe_contract_call,
    safe_wallet_batch_checksum,
)
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import ByHand, Call

TOKEN = bytes.fromhex("a0b86991c6218b36c1d19d4a2e9eb0ce3606eb48")


def test_checksum_hashes_sorted_keys_and_values_without_the_name_or_checksum() -> None:
    """The batch is our own. The expected text spells out the format that the Transaction Builder hashes.

    The format is defined in https://github.com/safe-global/safe-react-apps, in the checksum module of `tx-builder`.
    """
    batch = {
        "version": "1.0",
        "createdAt": 1500,
        "meta": {"name": "stake", "description": "Zürich…", "checksum": "0x00"},
        "transactions": [{"value": "0", "data": "0x01"}, {"payable": False, "data": None}],
    }
    serialized = (
        '{["createdAt","meta","transactions","version"]'
        "1500,"
        '{["description","name"]"Zürich…",null,},'
        '[{["data","value"]"0x01","0",},{["data","payable"]null,false,}],'
        '"1.0",}'
    )
    assert safe_wallet_batch_checksum(batch) == "0x" + keccak256(serialized.encode()).hex()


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

"""A program that signs for an owner, as docs/guides/operations/keys-and-wallets.md describes one: python signer.py SEED
[fault].
"""

import json
import sys
from types import SimpleNamespace
from typing import Any

from swarmp2p.common.identity import Key

FAULTS = {
    "refuses": '{"error": {"message": "denied on the device"}}',
    "talks": "Please plug the device in.",
    "empty": "{}",
    "other": '{"result": "0x12"}',
}


def signed(key: Key, method: str, params: list[Any]) -> object:
    """Sign with eth_account, without the BLS modules that only its keystores need and that are slow to import."""
    unused: Any = SimpleNamespace(G2ProofOfPossession=None, curve_order=0)
    sys.modules.update({"py_ecc.bls": unused, "py_ecc.bls12_381": unused})
    from eth_account import Account
    from eth_account.messages import encode_defunct, encode_typed_data

    account = Account.from_key(key.secret)
    if method == "eth_sign":
        return "0x" + account.sign_message(encode_defunct(hexstr=params[1])).signature.hex()
    if method == "eth_signTypedData":
        assert params[0] == account.address.lower()
        return "0x" + account.sign_message(encode_typed_data(full_message=params[1])).signature.hex()
    (fields,) = params
    assert fields.pop("from") == account.address
    return {"raw": "0x" + account.sign_transaction(fields).raw_transaction.hex(), "tx": {}}


def main() -> None:
    key = Key.from_seed(sys.argv[1])
    fault = sys.argv[2] if len(sys.argv) > 2 else ""
    request = json.loads(sys.stdin.readline())
    method, params = request["method"], request["params"]
    if fault == "greets":
        print("\ufeffInsert your card.")
    result: object
    if method == "eth_accounts":
        own = f"0x{key.address.hex()}"
        result = {"nobody": [], "two": [own, "0x" + "77" * 20]}.get(fault, [own])
    elif fault in FAULTS:
        print(FAULTS[fault])
        return
    else:
        result = signed(key, method, params)
    print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}))


if __name__ == "__main__":
    main()

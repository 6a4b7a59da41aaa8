"""The bytecode and ABI of a released contract never change, because members compare them with deployed contracts.

To change a contract, increase VERSION in contracts/tools/build or add a new delegate, and pin the new files here.
Comments may change, because they affect only an artifact's `source_sha256`.
"""

import json
from hashlib import sha256
from pathlib import Path

ROOT = Path(__file__).parents[2]
PINNED_DIGESTS = {
    "1/EqualShares": "7648ee2de6646393dfcebe20e9cadce9cfb1a031dbc69113f9ebdc9561cb1c50",
    "1/Swarm": "aae1cef592e652cd574fb575fc48f54bc8092a616f8b465e9ed43e4d087e6e27",
    "1/SwarmToken": "d57125c9710a4d98a205c1e404db68ab8a1c7b5f78027c1450a016cdd2c8fb8c",
    "1/SwarmTreasury": "1338bf5d20f4cfb14b270258f893e2d201aeb053b76ad150f6ad0eebca98638f",
    "1/WeightShares": "ebeda63c61243756c19c5bafa700e5ced09d6a1de40444bdaffa74e4b8935144",
    "2/EqualShares": "896302d186492293417171c567d4f595cfc9e4adb86a551c6508b86f31202408",
    "2/Swarm": "da4a019f57b6086c9be75a2686b6d2740f078add9448ab3797a011f2c32e0e5f",
    "2/SwarmToken": "e33f8efab2117d137921fde788b490782144ea6bfbfd322e5df89b5baed89aa7",
    "2/SwarmTreasury": "bc79ab037bedb1f1150a6ea06d6fd1d29ea62caf8f3d3c0425d39f1adad98c46",
    "2/WeightShares": "73c9ed263ef91fed3f31abe80d46d990ba6ef8a69607490e4acea0b966682250",
    "3/EqualShares": "896302d186492293417171c567d4f595cfc9e4adb86a551c6508b86f31202408",
    "3/Swarm": "ab31c47451773398e3dd183b05cb2f279063f601f62e0717cfe997b2ffbb78d5",
    "3/SwarmToken": "e33f8efab2117d137921fde788b490782144ea6bfbfd322e5df89b5baed89aa7",
    "3/SwarmTreasury": "84388cfeb81fb9c2d65f7465f11bf9d0fb6951f7faf08c558e063d2928dcacdf",
    "3/WeightShares": "73c9ed263ef91fed3f31abe80d46d990ba6ef8a69607490e4acea0b966682250",
    "nested/SwarmDelegate": "f1d202c0b139ca98799fa601ab36afcbd74e3fe42f3cd049aef65e302ce6f951",
    "nested/SwarmDelegateV2": "ac57c8e0e5ab12ac8fd88afede1b9690033f668c94e8a7b88e5fb5af20d10855",
    "validator/Validators": "c26dff1d6a7389624309c33a41adc4aa4323e2901aa3dd2ef21c89e80b73cc92",
}


def test_every_shipped_contract_has_its_pinned_bytecode_and_abi() -> None:
    digests = []
    for path in [*ROOT.glob("swarmp2p/**/*.json"), *ROOT.glob("validator/*.json")]:
        artifact = json.loads(path.read_bytes())
        if "bytecode" in artifact:
            content = json.dumps([artifact["abi"], artifact["bytecode"]], sort_keys=True)
            digests.append((f"{path.parent.name}/{path.stem}", sha256(content.encode()).hexdigest()))
    assert sorted(digests) == sorted(PINNED_DIGESTS.items())

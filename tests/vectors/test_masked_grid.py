"""swarmp2p writes and merges the updates of masked_grid.json."""

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from safetensors.numpy import load

from swarmp2p.common.identity import Key
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.secure_aggregation import PairwiseMask, derive_pairwise_mask_seed
from swarmp2p.ml.merge.tensors import memory_map_model_file, read_schema
from swarmp2p.peer.round.masking import read_declaration
from tests.ml.merge.files import merge_file
from tests.vectors import each_case, read_vectors

VECTORS = read_vectors("masked_grid")
HEAD = bytes.fromhex(VECTORS["head"])


@each_case(VECTORS["cases"])
def test_updates_differ_only_in_their_rounding(case, tmp_path):
    head, trained, update = tmp_path / "head", tmp_path / "trained", tmp_path / "update"
    head.write_bytes(HEAD)
    codec = rule_from_id(case["rule"]).wire
    keys = [Key(bytes.fromhex(member["secret"])) for member in case["members"]]
    drafts = [X25519PrivateKey.from_private_bytes(bytes.fromhex(member["draft_secret"])) for member in case["members"]]
    roster = [(key.address, draft.public_key().public_bytes_raw()) for key, draft in zip(keys, drafts, strict=True)]
    group = [read_declaration(each["weight"], key) for each, (_, key) in zip(case["members"], roster, strict=True)]
    round_identity = bytes.fromhex(VECTORS["salt"]), VECTORS["round"], bytes.fromhex(VECTORS["head_digest"])
    for me, member in enumerate(case["members"]):
        trained.write_bytes(bytes.fromhex(member["trained"]))
        files = memory_map_model_file(trained), memory_map_model_file(head)
        assert codec.declare(member["weight"], *files) == group[me]
        masks = []
        for other in {*range(len(keys))} - {me}:
            secrets = keys[me].exchange(keys[other].public), drafts[me].exchange(drafts[other].public_key())
            seed = derive_pairwise_mask_seed([*secrets, codec.bind(group)], *round_identity, roster)
            masks.append(PairwiseMask(seed, me < other))
        codec.write(*files, update, group[me], group, masks)
        own, given = load(update.read_bytes()), load(bytes.fromhex(member["update"]))
        rounded = "weight@0:fraction" if any(each.needs_fractions for each in group) else "weight@0"
        assert np.abs((own.pop(rounded) - given.pop(rounded)).view(np.int16)).max() == 1
        np.testing.assert_equal(own, given)


@each_case(VECTORS["cases"])
def test_updates_are_merged(case, tmp_path):
    (tmp_path / "head").write_bytes(HEAD)
    updates = [bytes.fromhex(member["update"]) for member in case["members"]]
    weights = [member["weight"] for member in case["members"]]
    merged = merge_file(rule_from_id(case["rule"]), read_schema(tmp_path / "head"), updates, weights, [HEAD])
    assert merged.hex() == case["merged"]

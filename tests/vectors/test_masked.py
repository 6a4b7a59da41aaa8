"""swarmp2p writes and merges the updates of masked.json."""

from pathlib import Path
from typing import Any

from swarmp2p.common.identity import Key
from swarmp2p.core.mask_groups import find_member_positions_per_group, partition_into_masking_groups
from swarmp2p.core.types import bitmap_of
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.secure_aggregation import Declaration, PairwiseMask, derive_pairwise_mask_seed
from swarmp2p.ml.merge.tensors import memory_map_model_file, read_schema
from tests.ml.merge.files import merge_file
from tests.vectors import each_case, read_vectors

VECTORS = read_vectors("masked")
HEAD = bytes.fromhex(VECTORS["head"])


def _masks(member: dict[str, Any], group: dict[str, Any], members: list[dict[str, Any]]) -> list[PairwiseMask]:
    key = Key(bytes.fromhex(member["secret"]))
    partners = [members[index] for index in group["members"]]
    roster = sorted((bytes.fromhex(other["address"]), bytes.fromhex(other["draft_public"])) for other in partners)
    round_identity = bytes.fromhex(VECTORS["salt"]), VECTORS["round"], bytes.fromhex(VECTORS["head_digest"])
    masks = []
    for pair in group["pairs"]:
        if member["index"] in (pair["adds"], pair["subtracts"]):
            adds = member["index"] == pair["adds"]
            other = members[pair["subtracts" if adds else "adds"]]
            secrets = key.exchange(bytes.fromhex(other["public"])), bytes.fromhex(pair["x25519"])
            masks.append(PairwiseMask(derive_pairwise_mask_seed(secrets, *round_identity, roster), adds))
    return masks


@each_case(VECTORS["cases"])
def test_updates_are_masked(case: dict[str, Any], tmp_path: Path) -> None:
    head, trained, update = tmp_path / "head", tmp_path / "trained", tmp_path / "update"
    head.write_bytes(HEAD)
    codec = rule_from_id(case["rule"]).wire
    for group in case["groups"]:
        for index in group["members"]:
            member = case["members"][index]
            trained.write_bytes(bytes.fromhex(member["trained"]))
            masks = _masks(member, group, case["members"])
            own = Declaration(member["weight"])
            files = memory_map_model_file(trained), memory_map_model_file(head)
            codec.write(*files, update, own, [own] * len(group["members"]), masks)
            assert update.read_bytes().hex() == member["update"]


@each_case(VECTORS["cases"])
def test_updates_are_merged(case: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "head").write_bytes(HEAD)
    rule = rule_from_id(case["rule"])
    members = sorted(case["members"], key=lambda member: member["address"])
    order = [member["index"] for member in members]
    groups = partition_into_masking_groups(bitmap_of(order), bytes.fromhex(VECTORS["seed"]), rule.wire.group)
    assert [list(group) for group in groups] == [group["members"] for group in case["groups"]]
    merged = merge_file(
        rule,
        read_schema(tmp_path / "head"),
        [bytes.fromhex(member["update"]) for member in members],
        [member["weight"] for member in members],
        [HEAD],
        find_member_positions_per_group(groups, order),
    )
    assert merged.hex() == case["merged"]


def test_every_update_codec_has_vectors() -> None:
    rules = {case["rule"] for case in [*read_vectors("merge_rules")["cases"], *VECTORS["cases"]]}
    assert {rule_from_id(rule).wire.name for rule in rules} == {*UPDATE_CODECS_BY_NAME, "masked"}
    assert {rule_from_id(case["rule"]).wire.name for case in read_vectors("masked_grid")["cases"]} == {"masked.2"}

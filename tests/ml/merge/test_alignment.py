"""Sectioned updates: a leader needs only the chunks of its slice, and the encoded values are unchanged."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.tensor_schema import canonical_model_file_schema, require_chunk_aligned_elements
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import InMemoryWeightsReader, read_weights, write_weights
from tests.ml.merge.files import merge_file

WIRES = ["int4", "int8", "sparse"]
LARGE = canonical_model_file_schema(
    [("a", "F32", (1001, 4001)), ("b", "BF16", (2001, 2001)), ("c", "F32", (9,)), ("n", "I64", ())]
)


@pytest.mark.parametrize("leaders", [2, 3, 4, 6, 8, 12])
@pytest.mark.parametrize("wire", WIRES)
def test_no_chunk_is_needed_for_two_slices(wire: str, leaders: int) -> None:
    rule = rule_from_draft(f"weighted_mean;wire={wire}")
    needed = [
        rule.update_chunks(LARGE, chunk_range_of_slice(number, leaders, LARGE.chunks)) for number in range(leaders)
    ]
    assert sorted(chunk for chunks in needed for chunk in chunks) == list(range(rule.update_schema(LARGE).chunks))


@pytest.mark.parametrize(("wire", "earlier"), [("int4", "int4"), ("int8", "int8.2"), ("sparse", "sparse")])
def test_sections_add_little_size_apart_from_padding(wire: str, earlier: str) -> None:
    rule, before = rule_from_draft(f"weighted_mean;wire={wire}"), rule_from_draft(f"weighted_mean/1;wire={earlier}")
    update, compact = rule.update_schema(LARGE), before.update_schema(LARGE)
    require_chunk_aligned_elements(update)
    assert compact.size < rule.wire.sent(update) < compact.size + 8192
    assert update.size < compact.size + 24 * CHUNK_SIZE


def test_update_schema_digests_are_stable() -> None:
    """Deployed contracts store the digest."""
    digests = [rule_from_draft(f"weighted_mean;wire={wire}").update_schema(LARGE).digest.hex()[:16] for wire in WIRES]
    assert digests == ["0729b27ba516496e", "d270d3dc0538a3a7", "43cd341b7db4b5f5"]


@pytest.mark.parametrize("wire", WIRES)
def test_each_section_is_encoded_like_a_separate_tensor(wire: str, tmp_path: Path) -> None:
    """The tensor names deliberately resemble those of sections, scales and padding."""
    rng, names = np.random.default_rng(3), ("w", "w@0", "w:scale", "padding 1")
    head, own = ({name: rng.normal(size=(3, 20_001)).astype(np.float32) for name in names} for _ in range(2))
    rule = rule_from_draft(f"weighted_mean;wire={'int8.3' if wire == 'int8' else wire};down=plain")
    earlier = rule_from_draft(f"weighted_mean/1;wire={wire}")
    model = write_weights(head, tmp_path / "head")
    rule.wire.encode(
        InMemoryWeightsReader(own, model, 1e30), tmp_path / "head", None, tmp_path / "update", tmp_path / "left"
    )
    files = [(tmp_path / name).read_bytes() for name in ("update", "head")]
    (tmp_path / "merged").write_bytes(merge_file(rule, model, files[:1], [1], files[1:]))
    said, left, sent = (read_weights(tmp_path / name) for name in ("merged", "left", "update"))
    for tensor in model.tensors:
        np.testing.assert_array_equal(left[tensor.name], own[tensor.name] - said[tensor.name])
        cuts = [(at - tensor.start) // 4 for at in range(0, tensor.stop, CHUNK_SIZE) if at > tensor.start]
        pieces = (np.split(each[tensor.name].reshape(-1), cuts) for each in (head, own))
        for first, before, after in zip([0, *cuts], *pieces, strict=True):
            write_weights({"w": before}, tmp_path / "before")
            write_weights({"w": after}, tmp_path / "after")
            earlier.wire.encode(tmp_path / "after", tmp_path / "before", None, tmp_path / "piece", tmp_path / "rest")
            for name, values in read_weights(tmp_path / "piece").items():
                np.testing.assert_array_equal(sent[f"{tensor.name}@{first}{name[1:]}"], values)


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1e31])
def test_in_memory_weights_are_validated_during_encoding(bad: float, tmp_path: Path) -> None:
    weights = {"w": np.zeros((3, 50_000), np.float32)}
    model = write_weights(weights, tmp_path / "head")
    weights["w"][2, 7] = bad
    with pytest.raises(InvalidUpdate, match=r"'w' F32 \[3, 50000\] has .* at element 100007"):
        rule_from_draft("weighted_mean;wire=int4").wire.encode(
            InMemoryWeightsReader(weights, model, 1e30), tmp_path / "head", None, tmp_path / "update", tmp_path / "left"
        )
    assert [path.name for path in tmp_path.iterdir()] == ["head"]

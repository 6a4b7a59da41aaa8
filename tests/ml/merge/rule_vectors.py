"""The vectors of merge rules, made with the exact references.

Run `python -m tests.ml.merge.rule_vectors` to write interop/vectors/merge_rules.json again.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.registry import BUILTIN_RULES, rule_from_draft
from swarmp2p.ml.merge.rule import Rule
from tests.ml.merge.files import weights_of
from tests.ml.merge.reference import FORMATS, INTEGERS, ITEM, noise
from tests.ml.merge.rule_reference import expected, file_of

FIRST = (
    "weighted_mean", "coordinate_median", "trimmed_mean", "geometric_median", "krum", "multi_krum", "norm_clipping",
    "fedavgm", "fedadam", "fedyogi",
)  # fmt: skip
"""Rules whose cases begin the file."""
VECTORS = Path(__file__).parents[3] / "interop" / "vectors" / "merge_rules.json"


def _case(
    rule: Rule, name: str, dtype: str, weights: Sequence[int], seeds: Sequence[int], **tensors: Any
) -> dict[str, Any]:
    """Updates and earlier models of noise. `tensors`: `count` elements of one tensor `w`, or the `shapes` of several."""
    model = rule.model_schema(weights_of({"dtype": dtype, **tensors}))
    update = rule.update_schema(model)

    def made(schema: ModelFileSchema, seed: int) -> bytes:
        tensors = {t.name: noise(t.dtype, seed + i, max(1, _count(t))) for i, t in enumerate(schema.tensors)}
        for name in [name for name in tensors if name.endswith(":v")]:  # second moments are not negative
            item = ITEM[schema.by_name()[name].dtype]
            data = bytearray(tensors[name])
            data[item - 1 :: item] = bytes(byte & 0x7F for byte in data[item - 1 :: item])
            tensors[name] = bytes(data)
        return file_of(schema, tensors)

    files = [made(update, seed) for seed in seeds]
    heads = [made(model, 1000 + seeds[0] + i) for i in range(rule.heads)]
    return {
        "rule": rule.id,
        "name": name,
        "dtype": dtype,
        **tensors,
        "weights": list(weights),
        "updates": [file[len(update.head) :].hex() for file in files],
        "heads": [file[len(model.head) :].hex() for file in heads],
        "expected": expected(rule, model, files, weights, heads).hex(),
    }


def _count(tensor: Any) -> int:
    size = 1
    for extent in tensor.shape:
        size *= extent
    return size


def _plain(name: str, seed: int) -> list[dict[str, Any]]:
    """Return a rule's cases with plain updates in every dtype. Each case takes 100 seeds."""
    cases = []
    for dtype in [*FORMATS, *INTEGERS, "BOOL"]:
        for members in (1, 4, 7) if dtype in FORMATS else (5,):
            weights = [1000003, 3000000019, 2000000011, 77, 5, 123456, 9][:members]
            seeds = [seed + 100 * len(cases) + 10 * k for k in range(members)]
            cases.append(_case(rule_from_draft(f"{name}/1"), f"{members} updates", dtype, weights, seeds, count=5))
    return cases


def vectors() -> dict[str, Any]:
    """Return the content of merge_rules.json. Append new cases, so that existing ones keep their seeds."""
    cases: list[dict[str, Any]] = []
    for name in FIRST:
        cases += _plain(name, 100 * len(cases))
    seed = 100 * len(cases)
    for wire in ("bf16", "f16", "int8"):
        for dtype in [*FORMATS, "I32"]:
            rule = rule_from_draft(f"coordinate_median/1;wire={wire}")
            cases.append(_case(rule, f"wire {wire}", dtype, [1, 2, 3], [seed, seed + 10, seed + 20], count=300))
            seed += 100
    for text in ("fedavgm/2", "fedadam/2", "fedyogi/2", "coordinate_median/1;wire=int8.2", "fedavgm/2;wire=int8.2"):
        for dtype in FORMATS:
            shapes = {"b": [3], "c": [2], "w": [2, 3], "x": [1, 2]}
            seeds = [seed, seed + 10, seed + 20]
            cases.append(_case(rule_from_draft(text), "two trained, two not", dtype, [1, 2, 3], seeds, shapes=shapes))
            seed += 100
    for text in (
        "weighted_mean/1;wire=int4",
        "fedavgm/2;down=int4;wire=int4",
        "fedadam/2;down=int8",
        "krum/1;down=int4",
        "weighted_mean/1;wire=sparse",
    ):
        for dtype in [*FORMATS, "I32"]:
            shapes = {"b": [3], "w": [2, 150], "x": [1, 5]} if "krum" not in text else {"w": [2, 150]}
            seeds = [seed, seed + 10, seed + 20]
            cases.append(_case(rule_from_draft(text), "in steps", dtype, [1, 2, 3], seeds, shapes=shapes))
            seed += 100
    for text in (
        "weighted_mean/1;down=int4;wire=int4.2",
        "fedadam/2;down=int8;wire=int8.3",
        "trimmed_mean/1;wire=sparse.2",
        "weighted_mean/1;down=sparse;wire=topk",
        "fedavgm/2;down=sparse",
    ):
        for dtype in [*FORMATS, "I32"]:
            shapes, seed = {"b": [3], "w": [2, 150], "x": [1, 5]}, 100 * len(cases)
            seeds = [seed, seed + 10, seed + 20]
            cases.append(_case(rule_from_draft(text), "one section", dtype, [1, 2, 3], seeds, shapes=shapes))
    for name in BUILTIN_RULES:
        if name not in FIRST:
            cases += _plain(name, 100 * len(cases))
    for text, dtype in (("weighted_mean/1;down=int8.2;wire=int8.4", "F32"), ("weighted_mean/1;wire=int8.4", "BF16")):
        shapes, seed = {"b": [3], "w": [2, 2049], "x": [1, 5]}, 100 * len(cases)
        cases.append(_case(rule_from_draft(text), "one large tensor", dtype, [1, 2], [seed, seed + 10], shapes=shapes))
    return {
        "about": "Merge rules of docs/reference/protocol.md, section 8. Models have one tensor w of `count` "
        "elements, or those of "
        "`shapes` (fedadam and fedyogi: and moments), in the canonical layout; bytes are those of the tensors, without the "
        "head; updates are in merge order.",
        "cases": cases,
    }


def main() -> None:
    VECTORS.write_text(json.dumps(vectors(), indent=1) + "\n")


if __name__ == "__main__":
    main()

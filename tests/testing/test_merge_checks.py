"""`check_merge_rule` accepts the built-in rules with every wire format, and detects faulty rules."""

import re
from typing import Any

import numpy as np
import pytest

from swarmp2p.ml.merge.chunk_layout import SameDtypeElementRun
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.registry import BUILTIN_RULES, rule_from_draft
from swarmp2p.ml.merge.rule import Block, RoundMerge, Rule
from swarmp2p.testing.merge_checks import _check_determinism, _without_masks, check_merge_rule
from tests.long_runs import long_cases

EACH = [
    *(f"{name};wire=plain" for name in sorted(BUILTIN_RULES)),
    *(f"weighted_mean;wire={wire}" for wire in sorted({*UPDATE_CODECS_BY_NAME} - {"plain"})),
    "coordinate_median;group=3;wire=masked",
]
TOGETHER = [f"{name};wire={wire}" for name in sorted(BUILTIN_RULES) for wire in sorted(UPDATE_CODECS_BY_NAME)]
IN_A_SWARM = [text for text in EACH if re.search(r"krum|trimmed_mean|masked|wire=\w+\.\d", text)]
"""The rules and the versions of codecs with which the sample of tests/combinations trains no swarm."""


@pytest.mark.integration
@pytest.mark.parametrize("text", [text for text in EACH if text not in IN_A_SWARM])
def test_builtin_rules_are_deterministic(text: str) -> None:
    _check_determinism(_without_masks(rule_from_draft(text)))


@pytest.mark.integration
@pytest.mark.parametrize("text", [*IN_A_SWARM, *long_cases(text for text in TOGETHER if text not in IN_A_SWARM)])
def test_builtin_rules_pass_the_checks(text: str) -> None:
    check_merge_rule(rule_from_draft(text))


class Careless(Rule):
    """Rule `careless/1`."""

    NAME = "careless"

    def floats(self, block: Block) -> None:
        np.copyto(block.out, block.values[0])


class BlockDependent(Careless):
    """Subtracts the block's mean, which depends on the block boundaries."""

    def floats(self, block: Block) -> None:
        np.subtract(block.values[0], block.values[0].mean(), out=block.out)


class OrderDependent(Careless):
    """Counts its blocks."""

    def look(self, merge: RoundMerge) -> Any:
        return [0]

    def floats(self, block: Block) -> None:
        block.first_pass[0] += 1
        np.multiply(block.values[0], block.out.dtype.type(block.first_pass[0]), out=block.out)


class UndeclaredInputs(Careless):
    """Reads whole updates without declaring it."""

    def look(self, merge: RoundMerge) -> Any:
        return max(float(np.abs(block.values[0]).max()) for blocks in merge.float_blocks() for block in blocks)

    def floats(self, block: Block) -> None:
        np.multiply(block.values[0], block.out.dtype.type(block.first_pass), out=block.out)


class KeepsTheSign(Careless):
    """Copies bits, and with them the sign of zero."""

    def run(self, merge: RoundMerge, run: SameDtypeElementRun, out: Any) -> None:
        np.copyto(out, merge.updates(run.parts)[0])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rule", "word"),
    [
        (BlockDependent, "at different positions in the tensor"),
        (OrderDependent, "depends on the order in which chunks are merged"),
        (UndeclaredInputs, "depends on input chunks that the rule's update_chunks"),
        (KeepsTheSign, r"\+0"),
    ],
)
def test_faulty_rules_fail_the_checks(rule: type[Rule], word: str) -> None:
    with pytest.raises(AssertionError, match=word):
        check_merge_rule(rule())


@pytest.mark.integration
def test_rule_that_copies_one_update_passes_the_checks() -> None:
    check_merge_rule(Careless())

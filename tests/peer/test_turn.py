"""The steps between a merged model and the start of a member's next training."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import read_schema, write_weights
from swarmp2p.peer.training.turn import MemberTurn, Mixing, MixingInputs, Overlap


@pytest.mark.parametrize(
    ("apply", "codec", "overlaps", "is_finished", "expected"),
    [
        ("replace", "plain", False, False, []),
        ("auto", "plain", True, False, ["momentum", "drift", "overlap"]),
        ("auto", "topk", False, False, ["momentum"]),
        ("nesterov", "plain", False, False, ["momentum"]),
        ("elastic", "topk", False, False, ["apply rule"]),
        ("replace", "topk", True, False, ["overlap", "residual"]),
        ("replace", "topk", False, True, []),
    ],
)
def test_the_terms_select_the_steps_for_which_a_member_has_weights(
    tmp_path: Path, apply: str, codec: str, overlaps: bool, is_finished: bool, expected: list[str]
) -> None:
    file = tmp_path / "weights"
    write_weights({"w": np.zeros(4096, np.float32)}, file)
    apply_rule = AdaptiveMomentumRule(1) if apply == "auto" else parse_model_adoption_rule(apply, complete=False)
    turn = MemberTurn(rule_from_draft(f"weighted_mean;codec={codec}"), apply_rule)
    overlap = Overlap(file, file) if overlaps else None
    inputs = MixingInputs(ancestors=[file], contributed=file, trained=file, overlap=overlap, residual=file)
    learner = SimpleNamespace(finished=is_finished)

    mixing = turn.plan_mixing(inputs, learner, read_schema(file))

    assert [step.name for step in mixing.steps] == expected
    assert mixing.has_stepped_ahead == ("residual" in expected)
    assert not turn.plan_mixing(MixingInputs(), learner, read_schema(file)).steps


@pytest.mark.parametrize("holds_merged", [False, True])
def test_an_unmixed_model_is_loaded_again_only_if_the_learner_lacks_it(tmp_path: Path, holds_merged: bool) -> None:
    merged = tmp_path / "merged"
    loaded: list[Path] = []
    assert Mixing([]).load_start(merged, loaded.append, Path, holds_merged=holds_merged) == merged
    assert loaded == ([] if holds_merged else [merged])

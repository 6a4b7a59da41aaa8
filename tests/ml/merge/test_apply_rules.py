"""Elastic averaging and plain replacement as a peer's apply step."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.ml.merge.apply_rules import ElasticAveragingRule, parse_model_adoption_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import read_weights, write_weights
from tests.ml.merge.files import MIXED
from tests.ml.merge.noise_files import file_with


def test_elastic_averaging_matches_its_definition(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    own: dict[str, Any] = {
        "a": rng.normal(size=100_000).astype(np.float32),
        "b": rng.normal(size=7),
        "n": np.arange(4),
    }
    merged: dict[str, Any] = {
        "a": rng.normal(size=100_000).astype(np.float32),
        "b": rng.normal(size=7),
        "n": np.arange(4) + 9,
    }
    write_weights(own, tmp_path / "own")
    write_weights(merged, tmp_path / "merged")
    parse_model_adoption_rule("elastic/1;alpha=0.25").mix(tmp_path / "own", tmp_path / "merged", tmp_path / "out")
    mixed = read_weights(tmp_path / "out")
    for name in ("a", "b"):
        expected = own[name] - 0.25 * (own[name] - merged[name])
        np.testing.assert_allclose(mixed[name], expected, rtol=1e-6, atol=1e-6)
    np.testing.assert_array_equal(mixed["n"], merged["n"])


def test_elastic_alpha_one_returns_the_merged_weights(tmp_path: Path) -> None:
    """The merged model has optimizer moments, which must not appear in the result."""
    rule, weights = rule_from_draft("fedadam"), canonical_model_file_schema(MIXED)
    model = rule.model_schema(weights)
    (tmp_path / "own").write_bytes(file_with(weights, 1))
    (tmp_path / "merged").write_bytes(file_with(model, 2))
    ElasticAveragingRule(1.0).mix(tmp_path / "own", tmp_path / "merged", tmp_path / "out")
    out, merged = (tmp_path / "out").read_bytes(), (tmp_path / "merged").read_bytes()
    assert out[: len(weights.head)] == weights.head
    for tensor in weights.tensors:
        place = model.by_name()[tensor.name]
        if tensor.dtype not in ("F16", "BF16", "F32", "F64"):
            assert out[tensor.start : tensor.stop] == merged[place.start : place.stop]
        elif tensor.dtype in ("F32", "F64"):
            dtype = f"<f{tensor.dtype[1:]}".replace("32", "4").replace("64", "8")
            got, wanted = (np.frombuffer(d[t.start : t.stop], dtype) for d, t in ((out, tensor), (merged, place)))
            np.testing.assert_allclose(got, wanted, rtol=1e-5, atol=1e-5)


def test_adoption_rule_ids_are_completed_and_validated() -> None:
    assert parse_model_adoption_rule("replace/1").replaces_weights
    assert parse_model_adoption_rule("replace", complete=False).id == "replace/1"
    assert parse_model_adoption_rule("elastic", complete=False).id == "elastic/1;alpha=0.5"
    assert parse_model_adoption_rule("elastic;alpha=0.10", complete=False).id == "elastic/1;alpha=0.1"
    assert parse_model_adoption_rule("nesterov", complete=False).id == "nesterov/1;momentum=0.9"
    assert parse_model_adoption_rule("nesterov; momentum = 0.5;", complete=False).id == "nesterov/1;momentum=0.5"
    for text, word in {
        "elastic": "Invalid merge rule ID",
        "elastic/1": "not in its full canonical form",
        "elastic/2;alpha=0.5": "version 1",
        "elastic/1;alpha=0": "Invalid parameter value for the rule elastic: alpha=0",
        "elastic/1;alpha=1.5": "Invalid parameter value for the rule elastic: alpha=1.5",
        "elastic/1;beta=1": "no parameter 'beta'",
        "nesterov/1;momentum=1": "Invalid parameter value for the rule nesterov: momentum=1",
        "replace/1;alpha=1": "Unknown value for the `apply` setting",
        "swap/1": "Unknown value for the `apply` setting",
    }.items():
        with pytest.raises(ConfigError, match=word) as caught:
            parse_model_adoption_rule(text)
        assert caught.value.hint


def test_nesterov_momentum_matches_its_definition(tmp_path: Path) -> None:
    """Non-trainable and integer tensors keep the merged model's values."""
    rng = np.random.default_rng(1)
    before, merged = (
        {
            "w": rng.normal(size=(300, 400)).astype(np.float32),
            "seen": np.full(3, n, np.float32),
            "n": np.arange(4) + n,
        }
        for n in (1, 2)
    )
    for name, weights in {"before": before, "merged": merged}.items():
        write_weights(weights, tmp_path / name, untrained=["seen"])
    rule = parse_model_adoption_rule("nesterov/1;momentum=0.8")
    assert (rule.heads, rule.replaces_weights) == (1, False)
    rule.mix(tmp_path / "before", tmp_path / "merged", tmp_path / "out")
    mixed = read_weights(tmp_path / "out")
    np.testing.assert_allclose(mixed["w"], merged["w"] + 0.8 * (merged["w"] - before["w"]), rtol=1e-5, atol=1e-5)
    for name in ("seen", "n"):
        np.testing.assert_array_equal(mixed[name], merged[name])

"""What a new model takes from a trained one with other classes, columns, tokens or layers."""

import numpy as np
import pytest

from swarmp2p import SchemaMismatch
from swarmp2p.ml.merge.growth import grow_model, has_more_classes, has_other_network
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_schema, read_weights, write_weights
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata


def trained(*shape):
    return np.arange(1, np.prod(shape) + 1, dtype=np.float32).reshape(shape)


def fresh(*shape):
    return np.full(shape, -1, np.float32)


@pytest.fixture
def grow(tmp_path):
    def grow(old, new, *, knows_old_tokens=False):
        source, template, out = (tmp_path / f"{name}.safetensors" for name in ("source", "template", "out"))
        write_weights(old, source)
        write_weights(new, template)
        assert has_other_network(read_schema(template), read_schema(source))
        tokens = {"new_tokens": getattr(new, "tokens", ()), "old_tokens": old.tokens if knows_old_tokens else ()}
        report = grow_model(source, read_schema(source), template, out, **tokens)
        assert read_schema(out) == read_schema(template)
        return {name: array.tolist() for name, array in read_weights(out).items()}, report

    return grow


def head(make, classes, width=2):
    weights = {"body": make(width, width), "weight": make(len(classes), width), "bias": make(len(classes))}
    return WeightsWithMetadata(weights, classes=classes)


def test_rows_follow_their_classes(grow):
    weights, report = grow(head(trained, ["card", "Loan", "tax"]), head(fresh, ["loan", "fee", "card", "pin"]))
    assert weights == {"body": [[1, 2], [3, 4]], "weight": [[3, 4], [-1, -1], [1, 2], [-1, -1]], "bias": [2, -1, 1, -1]}
    assert "These classes start untrained: fee, pin. These classes are dropped: tax." in str(report)
    assert not report.needs_training


def test_classes_in_another_order_are_matched_unless_a_hidden_layer_is_as_wide(grow):
    weights, _ = grow(head(trained, ["a", "b", "c"]), head(fresh, ["c", "a", "b"]))
    assert (weights["bias"], weights["body"]) == ([3, 1, 2], [[1, 2], [3, 4]])
    with pytest.raises(SchemaMismatch, match="no shape shows which rows"):
        grow(head(trained, ["a", "b", "c"], 3), head(fresh, ["c", "a", "b"], 3))


def test_a_single_output_is_not_inverted(grow):
    with pytest.raises(SchemaMismatch, match="no shape shows which rows"):
        grow(
            WeightsWithMetadata({"weight": trained(1, 3)}, classes=["ill", "well"]),
            WeightsWithMetadata({"weight": fresh(1, 3)}, classes=["well", "ill"]),
        )


def test_columns_and_classes_are_matched_in_one_tensor(grow):
    weights, _ = grow(
        WeightsWithMetadata({"weight": trained(2, 1)}, classes=["a", "b"], columns=["age"]),
        WeightsWithMetadata({"weight": fresh(3, 2)}, classes=["b", "c", "a"], columns=["bmi", "age"]),
    )
    assert weights["weight"] == [[-1, 2], [-1, -1], [-1, 1]]


@pytest.mark.parametrize(("classes", "columns"), [("cab", "xyz"), ("abc", "zxy")])
def test_an_axis_that_fits_both_the_columns_and_the_classes_starts_untrained(grow, classes, columns):
    weights, report = grow(
        WeightsWithMetadata({"hidden": trained(4), "weight": trained(2, 1)}, classes=[*"ab"], columns=[*"xy"]),
        WeightsWithMetadata({"hidden": fresh(4), "weight": fresh(3, 1)}, classes=[*classes], columns=[*columns]),
    )
    assert weights == {"hidden": [1, 2, 3, 4], "weight": [[-1], [-1], [-1]]}
    assert (report.new_tensors, report.needs_training) == (["weight"], True)


def embedding(make, tokens):
    return WeightsWithMetadata({"embedding": make(len(tokens), 1)}, vocabulary=tokens)


def test_tokens_are_matched_by_name_if_the_old_ones_are_known_or_come_first(grow):
    old = embedding(trained, ["the", "cat"])
    assert grow(old, embedding(fresh, ["the", "cat", "a"]))[0]["embedding"] == [[1], [2], [-1]]
    shuffled = embedding(fresh, ["a", "cat", "the"])
    assert grow(old, shuffled, knows_old_tokens=True)[0]["embedding"] == [[-1], [2], [1]]
    with pytest.raises(SchemaMismatch, match="lists the old tokens first"):
        grow(old, shuffled)


def test_an_axis_without_names_keeps_its_first_entries_and_needs_training(grow):
    weights, report = grow({"bias": trained(4)}, {"bias": fresh(5)})
    assert weights["bias"] == [1, 2, 3, 4, -1]
    assert (report.by_position, report.needs_training) == (["bias"], True)


@pytest.mark.parametrize(("old_rows", "new_rows", "is_matched"), [(4, 5, True), (5, 6, False), (12, 15, False)])
def test_a_head_with_a_row_for_no_object_or_with_anchors_is_not_matched_by_name(grow, old_rows, new_rows, is_matched):
    _, report = grow(
        WeightsWithMetadata({"bias": trained(old_rows)}, classes=[*"abcd"]),
        WeightsWithMetadata({"bias": fresh(new_rows)}, classes=[*"abcde"]),
    )
    assert ("Its classes are matched by name." in str(report)) == is_matched
    assert report.needs_training != is_matched


def test_other_layers_start_untrained_and_are_reported(grow):
    old = {"kept": trained(2), "narrower": trained(3), "gone": trained(1), "count": np.array(7)}
    new = {"kept": np.zeros(2, np.float64), "narrower": fresh(2), "added": fresh(1), "count": np.array(0)}
    weights, report = grow(old, new)
    assert weights == {"kept": [1, 2], "narrower": [-1, -1], "added": [-1], "count": 7}
    assert "start untrained: added, narrower. These tensors are dropped: gone." in str(report)
    assert report.needs_training


def test_a_model_with_nothing_in_common_or_with_another_frozen_base_is_refused(grow):
    with pytest.raises(SchemaMismatch, match="No tensor"):
        grow({"one": trained(2)}, {"other": fresh(2)})
    with pytest.raises(SchemaMismatch, match=r"frozen weights.*omit `start_from`"):
        grow(WeightsWithMetadata({"w": trained(2)}, base="a"), WeightsWithMetadata({"w": fresh(3)}, base="b"))


def test_only_a_superset_of_named_classes_counts_as_more_classes():
    two, three, others = (infer_weights_schema(head(fresh, classes)) for classes in ("ab", "acb", "acd"))
    assert has_more_classes(three, two)
    assert not any(has_more_classes(*pair) for pair in [(two, three), (two, two), (others, two)])
    assert not has_other_network(two, infer_weights_schema({**head(trained, "ab")}))

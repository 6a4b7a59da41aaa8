"""The direction of a metric follows from a known name, and any guess is announced."""

import pytest

from swarmp2p.control.terms.draft import load_draft
from swarmp2p.control.terms.manifest_file import parse_manifest, template_text
from swarmp2p.control.terms.metric_direction import describe_reversed_direction, require_known_direction
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft

FOUNDER = b"\1" * 20
LOSSES = [
    "loss", "val_loss", "eval/loss", "valLoss", "cross_entropy", "CrossEntropy", "sparse_categorical_crossentropy", "BCE",
    "RMSE", "val_mae", "mean_squared_error", "word error rate", "log_loss", "NLL", "negative_log_likelihood", "ppl",
    "perplexity", "brier_score", "kl_divergence", "dice_loss", "CER", "HD95", "false_positive_rate", "false negative rate",
    "neg_log_likelihood_loss", "hamming_loss",
]  # fmt: skip
SCORES = [
    "accuracy", "val_acc", "top5Accuracy", "balanced_accuracy", "AUC", "roc_auc", "AUROC", "F1", "macro-f1", "f1_score",
    "mAP", "recall@10", "Dice", "mIoU", "R²", "r2_score", "c_index", "BLEU", "rougeL", "log_likelihood", "neg_log_loss",
    "neg_mean_squared_error", "negative_predictive_value", "terrain_iou", "berry_accuracy",
    "test_neg_root_mean_squared_error", "d2_log_loss_score", "brier_skill_score",
]  # fmt: skip


@pytest.mark.parametrize(("names", "maximize"), [(LOSSES, False), (SCORES, True)])
def test_usual_names_tell_the_direction(names, maximize):
    assert [name for name in names if require_known_direction(name) is not maximize] == []
    assert all(describe_reversed_direction(name, maximize=not maximize) for name in {*names} - {"accuracy"})


@pytest.mark.parametrize(
    "name", ["score", "accuracy_drop", "hamming_score", "1-dice", "myloss", "error_free_rate", "hard_negative_loss"]
)
def test_any_other_name_needs_a_stated_direction(name):
    with pytest.raises(ConfigError, match=f"{name}.*maximize=True or maximize=False"):
        SwarmDraft({"members": 2, "metric": name}).build(FOUNDER)
    assert not describe_reversed_direction(name, maximize=True) + describe_reversed_direction(name, maximize=False)


@pytest.mark.parametrize(
    ("arguments", "maximize", "named_only"),
    [
        ({"metric": "cross_entropy", "target": 0.1}, False, None),
        ({"metric": "objective", "maximize": False}, False, None),
        ({"maximize": False}, False, None),
        ({}, True, True),
    ],
)
def test_create_infers_the_direction_unless_it_is_stated(arguments, maximize, named_only):
    metric = SwarmDraft({"members": 2, **arguments}).build(FOUNDER).metric
    assert (metric.maximize, metric.named_only) == (maximize, named_only)


@pytest.mark.parametrize(("name", "maximize"), [("accuracy", True), ("objective", True), ("myloss", False)])
def test_a_stored_swarm_keeps_its_metric_without_any_argument(name, maximize):
    stored = SwarmDraft({"members": 2, "metric": name, "maximize": maximize}).build(FOUNDER)
    for arguments in ({}, {"metric": name}):
        assert SwarmDraft(arguments).build(FOUNDER, stored).metric == stored.metric


def test_a_resumed_swarm_keeps_its_direction():
    stored = SwarmDraft({"members": 2, "metric": "cross_entropy", "maximize": True}).build(FOUNDER)
    assert SwarmDraft({"metric": "cross_entropy"}).build(FOUNDER, stored).metric.maximize


def test_only_a_local_draft_is_completed_and_never_terms_that_are_stored_or_received(tmp_path):
    text = template_text(FOUNDER).replace('# name = "accuracy"', 'name = "loss"')
    (tmp_path / "draft.toml").write_text(text)
    assert not load_draft(tmp_path / "draft.toml").metric.maximize
    assert parse_manifest(text).metric.maximize

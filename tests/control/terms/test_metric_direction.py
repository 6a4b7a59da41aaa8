"""The direction of a metric follows from a known name, and any guess is announced."""

import pytest

from swarmp2p.control.terms.draft import load_draft
from swarmp2p.control.terms.manifest_file import parse_manifest, template_text
from swarmp2p.control.terms.metric_direction import describe_reversed_direction, infer_direction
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
def test_usual_names_need_no_warning(names, maximize, caplog):
    assert [name for name in names if infer_direction(name) is not maximize] == []
    assert caplog.messages == []
    assert all(describe_reversed_direction(name, maximize=not maximize) for name in {*names} - {"accuracy"})


@pytest.mark.parametrize(
    ("name", "maximize"),
    [
        *((name, True) for name in ("score", "objective", "accuracy_drop", "hamming_score", "1-dice")),
        *((name, False) for name in ("myloss", "error_free_rate", "hard_negative_loss", "neg_dice_loss")),
    ],
)
def test_any_other_name_is_read_as_before_with_a_warning(name, maximize, caplog):
    assert infer_direction(name) is maximize
    (warning,) = caplog.messages
    assert name in warning
    assert "maximize=" in warning
    assert not describe_reversed_direction(name, maximize=not maximize)


@pytest.mark.parametrize(
    ("arguments", "maximize", "warnings"),
    [
        ({"metric": "cross_entropy", "target": 0.1}, False, 0),
        ({"metric": "objective"}, True, 1),
        ({"metric": "objective", "maximize": False}, False, 0),
        ({}, True, 0),
    ],
)
def test_create_infers_the_direction_unless_it_is_stated(arguments, maximize, warnings, caplog):
    assert SwarmDraft({"members": 2, **arguments}).build(FOUNDER).metric.maximize is maximize
    assert len(caplog.messages) == warnings


def test_a_resumed_swarm_keeps_its_direction():
    stored = SwarmDraft({"members": 2, "metric": "cross_entropy", "maximize": True}).build(FOUNDER)
    assert SwarmDraft({"metric": "cross_entropy"}).build(FOUNDER, stored).metric.maximize


def test_only_a_local_draft_is_completed_and_never_terms_that_are_stored_or_received(tmp_path):
    text = template_text(FOUNDER).replace('name = "accuracy"', 'name = "loss"').replace('direction = "maximize"', "")
    (tmp_path / "draft.toml").write_text(text)
    assert not load_draft(tmp_path / "draft.toml").metric.maximize
    assert parse_manifest(text).metric.maximize

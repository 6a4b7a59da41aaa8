"""Warnings about scores that collapse, and none about ordinary ones."""

import pytest

from swarmp2p.control.terms.manifest import Metric
from swarmp2p.peer.status.score_warnings import ScoreMonitor

ACCURACY = Metric("accuracy", True, None, 0.0)
LOSS = Metric("loss", False, None, 0.0)
R2 = Metric("r2", True, None, 0.0)


def watch(metric, scores, best=None, best_round=1):
    monitor = ScoreMonitor(metric)
    for round_, score in enumerate(scores, 1):
        monitor.add(round_, score, min(round_, best_round), best)


@pytest.mark.parametrize(
    ("metric", "scores"),
    [
        (ACCURACY, [0.5, 0.8, 0.9, 0.94, 0.95, 0.12, 0.11, 0.13, 0.12]),
        (ACCURACY, [55, 70, 80, 85, 93, 26]),
        (LOSS, [0.6, 0.5, 0.44, 0.4, 0.37, 9.0, 8.5]),
        (LOSS, [0.36, 0.355, 0.352, 0.35, 0.351, 0.69]),
        (LOSS, [3e-7, 2e-8, 1e-8, 1e-8, 1e-8, 4e-3]),
        (R2, [0.1, 0.3, 0.5, 0.7, 0.72, -40]),
    ],
)
def test_a_collapse_is_reported_once_with_its_round(metric, scores, caplog):
    watch(metric, scores)
    (warning,) = caplog.messages
    assert warning.startswith("Round 6:")
    assert "collapsed" in warning


@pytest.mark.parametrize(
    ("metric", "scores"),
    [
        (ACCURACY, [0.2, 0.7, 0.3, 0.8, 0.4, 0.9, 0.8]),
        (ACCURACY, [0.42, 0.83, 0.82, 0.76, 0.84, 0.41, 0.59]),
        (ACCURACY, [0.5, 0.9, 0.88, 0.86, 0.84, 0.8, 0.7]),
        (LOSS, [2.3, 1e-6, 1e-7, 1e-7, 1e-4, 0.0, 0.0, 0.0, 0.0, 0.0, 0.01]),
        (LOSS, [0.5, 0.6, 0.7, 0.8, 0.9, 1.0]),
        (Metric("reward", True, None, 0.0), [-0.4, -0.1, -0.2, -0.15, -0.27, -0.84, -1.98]),
        (R2, [-0.01, 0.0, -0.001, -0.1]),
    ],
)
def test_noise_and_overfitting_are_not_reported(metric, scores, caplog):
    watch(metric, scores)
    assert caplog.messages == []


def watch_outvoted_member(metric, scores, rescored=None, partial=()):
    """Every model becomes the best. `rescored` has the best model's new scores by round, after a change of data."""
    monitor = ScoreMonitor(metric)
    for round_, score in enumerate(scores[1:], 2):
        monitor.add(
            round_, score, round_ - 1, (rescored or {}).get(round_, scores[round_ - 2]), is_partial=round_ in partial
        )


@pytest.mark.parametrize(
    ("metric", "scores", "figures"),
    [
        (LOSS, [0.7, 0.5, 0.3, 0.2, 0.1, 0.08, 0.1, 0.12, 0.2, 0.4, 0.8, 0.8], "is 0.2, against 0.08"),
        (ACCURACY, [0.5, 0.7, 0.8, 0.9, 0.9, 0.9, 0.8, 0.7, 0.6, 0.6, 0.6], "is 0.6, against 0.9"),
    ],
)
def test_an_outvoted_member_hears_that_the_best_model_has_become_far_worse(metric, scores, figures, caplog):
    watch_outvoted_member(metric, scores)
    (warning,) = caplog.messages
    assert figures in warning


def test_the_best_model_may_be_worse_than_the_first_ones_or_on_harder_data(caplog):
    watch_outvoted_member(ACCURACY, [1.0, 1.0, 0.9, 0.8, 0.7, 0.7, 0.7, 0.7, 0.7])
    watch_outvoted_member(ACCURACY, [0.5, 0.7, 0.8, 0.9, 0.9, 0.9, 0.9, 0.5, 0.5, 0.5], rescored={8: 0.45})
    assert caplog.messages == []


def test_a_biased_member_of_a_slow_swarm_is_warned_only_once_its_score_has_settled(caplog):
    """The model approaches the sites' common optimum, and on its way passes the one of this member."""
    losses = [(4.5 * (1 - 0.82**round_) - 1.5) ** 2 for round_ in range(1, 31)]
    watch_outvoted_member(LOSS, losses)
    assert caplog.messages == []
    watch_outvoted_member(LOSS, [*losses, 11, 14, 14, 14])
    (warning,) = caplog.messages
    assert "is 14, against 8." in warning


@pytest.mark.parametrize("first_round_away", [3, 9])
def test_a_model_that_was_merged_without_a_large_site_is_no_reference(first_round_away, caplog):
    """The loss at a small site falls while the large one is away, and then returns to its usual level."""
    away = range(first_round_away, 13)
    losses = [1.0] * (first_round_away - 1) + [0.2] * len(away) + [0.4, 0.6, 0.8, 0.9, 1.0, 1.0, 1.0]
    watch_outvoted_member(LOSS, losses, partial=away)
    assert caplog.messages == []


def test_a_large_site_that_returns_with_wrong_labels_is_compared_with_the_time_before(caplog):
    watch_outvoted_member(LOSS, [1.0] * 8 + [0.2] * 4 + [0.8, 1.3, 1.8, 2.0, 2.0], partial=range(9, 13))
    (warning,) = caplog.messages
    assert "is 1.8, against 1." in warning


def test_harder_data_is_no_collapse(caplog):
    watch(ACCURACY, [0.9, 0.94, 0.95, 0.4], best=0.45)
    assert caplog.messages == []


def test_a_maximized_loss_is_reported_at_once(caplog):
    ScoreMonitor(Metric("cross_entropy", True, None, 0.0))
    (warning,) = caplog.messages
    assert "maximize=False" in warning


def test_the_peak_model_is_kept_from_a_collapse_until_the_best_one_has_recovered():
    monitor = ScoreMonitor(Metric("accuracy", True, None, 0.0))
    scores = [0.5, 0.6, 0.7, 0.8, 0.9, 0.93, 0.8, 0.69, 0.67, 0.81, 0.9, 0.95, 0.95]
    kept = []
    for round_, score in enumerate(scores[1:], 2):
        monitor.add(round_, score, round_ - 1, scores[round_ - 2], best_model=bytes([round_ - 1]))
        kept.append(monitor.peak.contract_round if monitor.has_collapsed else None)
    assert kept == [None] * 8 + [6, 6, None, None]
    assert monitor.peak == (bytes([12]), 12, 0.95)


def find_kept_model(metric, scores, *, rejected=(), joined=0, partial=()):
    """Return the last good model. All but the `rejected` rounds' models become the best, and a site joins in `joined`."""
    monitor = ScoreMonitor(metric)
    best_round = 1
    for round_, score in enumerate(scores, 1):
        best = scores[best_round - 1] if round_ > 1 else None
        merge = {"included": 0b111 if round_ >= joined else 0b11, "is_partial": round_ in partial}
        monitor.add(round_, score, best_round, best, best_model=bytes([best_round]), **merge)
        best_round = best_round if round_ in rejected else round_
    return monitor.peak if monitor.has_collapsed else None


EARLY_COLLAPSE = [0.33, 0.21, 0.19, 1.6, 2.47, 2.44, 2.63, 2.16]


@pytest.mark.parametrize(
    ("metric", "scores", "rejected", "good_round"),
    [
        (LOSS, EARLY_COLLAPSE, (), 3),
        (LOSS, EARLY_COLLAPSE, (4,), 3),
        (LOSS, EARLY_COLLAPSE, (4, 5), 3),
        (LOSS, [0.33, 0.21, 0.19, 0.195, 1.6, 2.47, 2.44], (), 4),
        (LOSS, [0.4, 0.3, 0.2, 1.01, 1.01], (), 3),
        (ACCURACY, [0.91, 0.92, 0.935, 0.36, 0.17, 0.1, 0.07], (), 3),
    ],
)
def test_a_sudden_collapse_in_an_early_round_leaves_a_way_back(metric, scores, rejected, good_round, caplog):
    kept = find_kept_model(metric, scores, rejected=rejected)
    assert kept == (bytes([good_round]), good_round, scores[good_round - 1])
    assert caplog.text.count("chosen a best model that is far worse") == 1


@pytest.mark.parametrize(
    ("metric", "scores", "options"),
    [
        pytest.param(LOSS, [0.4, 0.3, 0.2, 0.99, 0.99], {}, id="within three ranges"),
        pytest.param(ACCURACY, [1.0, 1.0, 1.0, 0.6, 0.6, 0.6, 0.6], {}, id="the model knew only this site's class"),
        pytest.param(LOSS, [0.1, 0.11, 0.12, 0.5, 0.6, 0.6, 0.6], {}, id="fine-tuning moves away from this site"),
        pytest.param(LOSS, [1.87, 1.53, 1.81, 3.86, 3.0, 2.14, 2.84], {}, id="a swing"),
        pytest.param(LOSS, EARLY_COLLAPSE, {"joined": 4}, id="a site joins"),
        pytest.param(LOSS, EARLY_COLLAPSE, {"partial": (3,)}, id="a large site was away"),
        pytest.param(LOSS, [0.33, 0.21, 0.19, 1.6, 0.25, 0.3, 0.33, 0.33], {"rejected": (4,)}, id="outvoted"),
    ],
)
def test_an_early_model_is_no_reference_in_a_healthy_swarm(metric, scores, options):
    assert find_kept_model(metric, scores, **options) is None
